"""Decides whether the nodes take a topic's `max_batch`. A node's `limits:` bound the frames of its clients.

The limits come from the nodes' handshakes, and are not stored. So a node that the controller has not heard refuses
nothing, and the finding `frame_too_small` names that node when it returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from zbroker.base.units import format_size
from zbroker.core.metadata.records import MetadataRecord, TopicAltered, TopicCreated
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidSetting
from zbroker.protocol.frame_size import DEFAULT_MEMORY, FORMER_FRAME, FRAME_MAX, FRAME_OVERHEAD, default_frame


class FrameLimit(NamedTuple):
    """A node's largest frame, in bytes. With `is_assumed`, the node's version does not report its limit."""

    frame: int
    is_assumed: bool = False

    @property
    def batch(self) -> int:
        """The largest `max_batch` that the node takes."""
        return max(0, self.frame - FRAME_OVERHEAD)


def frame_limits(node: str, frame: int, memory: int, reported: Mapping[str, int]) -> dict[str, FrameLimit]:
    """Returns the limits of a node and its peers. An older peer is assumed to have the same `limits:` in its file.

    Args:
        frame: the node's own `limits: frame`.
        memory: the node's own `limits: memory`.
        reported: the frame limit in each peer's handshake; 0 from an older version.
    """
    assumed = FrameLimit(FORMER_FRAME if frame == default_frame(memory) else frame, is_assumed=True)
    peers = {name: FrameLimit(size) if size else assumed for name, size in reported.items()}
    return peers | {node: FrameLimit(frame)}


def check_batch_limit(state: ClusterState, records: Sequence[MetadataRecord], limits: Mapping[str, FrameLimit]) -> None:
    """Raises `InvalidSetting` if the records set a `max_batch` that a node does not take.

    A topic may always keep or lower its `max_batch`, so that a node with a small limit blocks no other change.
    """
    for record in records:
        if not isinstance(record, TopicCreated | TopicAltered):
            continue
        wanted = record.settings.max_batch
        if isinstance(record, TopicAltered) and wanted <= state.topics[record.topic_id].settings.max_batch:
            continue
        short = {node: limit for node, limit in sorted(limits.items()) if limit.batch < wanted}
        if not short:
            continue
        most = min(limit.batch for limit in short.values())
        by_limit = {limit: [node for node in short if short[node] == limit] for limit in short.values()}
        causes = "; ".join(describe_limit(nodes, limit) for limit, nodes in by_limit.items())
        advice = "" if wanted + FRAME_OVERHEAD > FRAME_MAX else f". For more, {advise_limit(wanted, short.values())}"
        raise InvalidSetting(
            f"max_batch: found {format_size(wanted)}, expected at most {format_size(most)}: {causes}{advice}",
            setting="max_batch",
        )


def describe_limit(nodes: Sequence[str], limit: FrameLimit) -> str:
    """Returns a clause that names nodes and their limit."""
    clause = f"the largest batch on {', '.join(nodes)} is"
    if limit.is_assumed:
        return f"{clause} probably {format_size(limit.batch)} (limits: frame; versions before 0.10 do not report it)"
    return f"{clause} {format_size(limit.batch)} (limits: frame)"


def advise_limit(max_batch: int, limits: Iterable[FrameLimit]) -> str:
    """Returns a clause that says how nodes with these limits come to take a `max_batch`."""
    memory = format_size(max(4 * max_batch, DEFAULT_MEMORY))
    start = "upgrade" if any(limit.is_assumed for limit in limits) else "restart"
    return f"write `limits: {{memory: {memory}}}` without `frame` in the node's file, and {start} the node"
