"""Refuses a topic's `max_batch` if some node could not receive batches of that size.

A batch travels in one ZeroMQ frame, and each node's file limits the size of frames (`limits: frame`). With a larger
`max_batch`, large records would work or fail depending on which node leads their partition.

The limits come from the handshakes that the nodes send each other, and are not stored. So the controller cannot check a
node that it has not heard. The finding `frame_too_small` names that node when it returns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from zbroker.base.units import format_size
from zbroker.core.metadata.records import MetadataRecord, TopicAltered, TopicCreated
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidSetting
from zbroker.protocol.frame_size import DEFAULT_MEMORY, FRAME_MAX, FRAME_OVERHEAD


def largest_batch(frame: int) -> int:
    """Returns the largest `max_batch` that a node with this `limits: frame` takes."""
    return max(0, frame - FRAME_OVERHEAD)


def check_batch_limit(state: ClusterState, records: Sequence[MetadataRecord], frames: Mapping[str, int]) -> None:
    """Raises `InvalidSetting` if the records set a `max_batch` that a node does not take.

    A topic may always keep or lower its `max_batch`, so that a node with a small limit blocks no other change.
    """
    for record in records:
        if not isinstance(record, TopicCreated | TopicAltered):
            continue
        wanted = record.settings.max_batch
        if isinstance(record, TopicAltered) and wanted <= state.topics[record.topic_id].settings.max_batch:
            continue
        short = {node: frame for node, frame in sorted(frames.items()) if largest_batch(frame) < wanted}
        if not short:
            continue
        most = largest_batch(min(short.values()))
        by_frame = {frame: [node for node in short if short[node] == frame] for frame in short.values()}
        causes = "; ".join(describe_limit(nodes, frame) for frame, nodes in by_frame.items())
        advice = "" if wanted + FRAME_OVERHEAD > FRAME_MAX else f". For more, {advise_limit(wanted)}"
        raise InvalidSetting(
            f"max_batch: found {format_size(wanted)}, expected at most {format_size(most)}: {causes}{advice}",
            setting="max_batch",
        )


def describe_limit(nodes: Sequence[str], frame: int) -> str:
    """Returns a clause that names nodes and their limit."""
    return f"the largest batch on {', '.join(nodes)} is {format_size(largest_batch(frame))} (limits: frame)"


def advise_limit(max_batch: int) -> str:
    """Returns a clause that says how a node comes to take a `max_batch`."""
    memory = format_size(max(4 * max_batch, DEFAULT_MEMORY))
    return f"write `limits: {{memory: {memory}}}` without `frame` in the node's file, and restart the node"
