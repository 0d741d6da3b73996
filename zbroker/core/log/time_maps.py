"""Decides what a read of a period passes over, from the time maps that a log has in memory.

Timestamps need not rise with the offsets, so the records of one hour may lie anywhere in a log. A time map divides a
segment into *parts*, and says which timestamps each may have. A read can skip the parts that have none of its period.
Only the last few complete maps stay in memory. Of every other segment that was searched, a summary (`TimeMap.whole`)
stays, so that a later read passes over the segment without touching the disk. `time_map` does the work on files.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.core.log.log_view import LogView
from zbroker.core.log.segment import Segment
from zbroker.core.log.time_map import Part, TimeMap, is_worth_extending

MAPS_LOADED = 3
SEGMENTS_AT_ONCE = 1024
"""The most segments that one read passes over. This runs on the node's loop."""
INDEX_ENTRIES_A_PART = 16


class Plan(NamedTuple):
    """What a read of a period does next.

    Attributes:
        offset: no record of the period lies between the read's offset and this offset.
        size: the bytes that are worth reading there.
        needs_map: whether a `MapTimes` of the segment at `offset` would tell more.
    """

    offset: int
    size: int
    needs_map: bool = False


class TimeMaps:
    """The maps of one log, by their segments' base offsets."""

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._summaries: dict[int, Part] = {}
        self._maps: dict[int, TimeMap] = {}

    @property
    def part_size(self) -> int:
        """The bytes, decompressed, after which a part ends."""
        return INDEX_ENTRIES_A_PART * self._log.settings.index_interval

    def get(self, base: int) -> TimeMap | None:
        """Returns a segment's map, if it is in memory."""
        return self._maps.get(base)

    def remember(self, base: int, time_map: TimeMap) -> None:
        """Keeps a segment's map, and drops the map that was loaded first if there are too many."""
        self._summaries[base] = time_map.whole
        self._maps.pop(base, None)
        self._maps[base] = time_map
        if len(self._maps) > MAPS_LOADED:
            del self._maps[next(iter(self._maps))]

    def forget(self, gone: set[int] | None = None) -> None:
        """Forgets the segments with these base offsets, or all segments."""
        for base in list(self._summaries) if gone is None else gone:
            self._summaries.pop(base, None)
            self._maps.pop(base, None)

    def plan(self, number: int, offset: int, times: range, size: int) -> Plan:
        """Returns the plan for a read of `size` bytes at an offset, which is in the segment with this number."""
        plan = Plan(offset, size)
        for segment in self._log.segments[number : number + SEGMENTS_AT_ONCE]:
            plan = self._plan_in(segment, plan.offset, times, size)
            if plan.offset < segment.end_offset:
                break
        return plan

    def _plan_in(self, segment: Segment, offset: int, times: range, size: int) -> Plan:
        log, base = self._log, segment.base_offset
        if offset < base:  # these offsets are lost, which the read reports
            return Plan(offset, size)
        if segment.max_timestamp < times.start and not self._is_damaged(segment):
            return Plan(segment.end_offset, size)
        summary = self._summaries.get(base) or Part(base, 0, ())
        if offset < summary.end_offset and summary.may_have(times):
            if (time_map := self._maps.get(base)) is None:
                return Plan(offset, size, needs_map=True)
            offset, size = time_map.find(offset, times, size)
            if offset < summary.end_offset:
                return Plan(offset, size)
        is_sealed = segment is not log.segments[-1]
        needs_map = is_worth_extending(summary.end_position, segment, self.part_size, is_sealed=is_sealed)
        return Plan(max(offset, summary.end_offset), size, needs_map)

    def _is_damaged(self, segment: Segment) -> bool:
        """Returns whether the segment's newest timestamp may have been measured without some of its batches."""
        return any(first < segment.end_offset and segment.base_offset < behind for first, behind in self._log.damaged)
