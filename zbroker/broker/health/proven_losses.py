"""Records that a group or a queue has read, and that their partition no longer has."""

from __future__ import annotations

from zbroker.metadata.health.node_checks import LostEnd
from zbroker.metadata.state import ClusterState

LOSS_SHOWN_MS = 24 * 3_600_000
"""How long `records_lost` lasts. Nothing is left to repair, so only time can end it."""


class ProvenLosses:
    """The losses that this node's coordinators have found in the last day."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, int, str], tuple[range, int]] = {}

    def add(self, topic_id: str, partition: int, first: int, behind: int, now: int, *, group: str = "") -> None:
        """Notes that the offsets from `first` to below `behind` have lost their records. A queue names no group."""
        # A leader whose epochs have gone back may only know that the record before the reader's offset is lost.
        self._found[topic_id, partition, group] = (range(min(first, behind - 1), behind), now)

    def reports(self, state: ClusterState, now: int) -> list[LostEnd]:
        """Returns one loss for each partition, and forgets old losses and those of deleted topics."""
        losses: dict[tuple[str, int], LostEnd] = {}
        for key, (offsets, found_at) in sorted(self._found.items()):
            topic_id, number, group = key
            if now - found_at >= LOSS_SHOWN_MS or topic_id not in state.topics:
                del self._found[key]
                continue
            new = LostEnd(state.topics[topic_id].name, number, offsets.start, offsets.stop, [])
            loss = losses.setdefault((topic_id, number), new)
            loss.first = min(loss.first, offsets.start)
            loss.behind = max(loss.behind, offsets.stop)
            if group:
                loss.groups.append(group)
        return list(losses.values())
