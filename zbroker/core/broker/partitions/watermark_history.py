"""Remembers where a partition's committed records ended at earlier moments.

A consumer that begins at the latest record means the end of the log at the moment when its first `poll` began. But it
can ask the leader only later, once it has connected and joined its group, and would miss the records in between. So it
asks where the log ended that long ago. For this, each replica stores a *mark*, a time and an offset, whenever its high
watermark moves; with transactions, whenever its last stable offset does.

All recent marks are kept, and older ones are thinned out, so that the memory stays small. The marks are in memory only,
and their offsets increase. Callers pass the time in.

=========================================== ==============================================================
the moment that is asked for                the answer
=========================================== ==============================================================
lies after a mark                           the high watermark of that mark. Where marks were thinned out, or
                                            this replica was a follower then and heard of the high watermark
                                            late, that is a little too early, never too late
lies before the log was opened here         not known here: at most `opened_end`, and `log.past_end` can search for it
=========================================== ==============================================================
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from typing import NamedTuple

MARKS_MAX = 2048
"""Marks after which those that are long ago are thinned out at once."""
NEW_MARKS_MIN = 32
THINNING_PAUSE_US = 1_000_000
"""Below `MARKS_MAX`, marks are thinned out after so many new marks and so much time. Slow partitions keep few then."""
GAP_FRACTION = 32
"""Thinning out makes the answer for a moment too early by the moment's age divided by this, at most."""


class PastWatermark(NamedTuple):
    """The high watermark at a moment, and for how many µs it had been that; -1: for as long as is known."""

    offset: int
    since: int


class WatermarkHistory:
    """One replica's marks.

    Attributes:
        last: the newest high watermark, -1 before any is known.
        opened_end: the end of what is left of the log as it was opened, up to its first open transaction.
    """

    __slots__ = ("_offsets", "_opened_at", "_thin_at", "_thin_beyond", "_times", "last", "opened_end")

    def __init__(self) -> None:
        self.last = -1
        self._opened_at = 0
        self.opened_end = 0
        self._times = array("q")
        self._offsets = array("q")
        self._thin_at = 0
        self._thin_beyond = NEW_MARKS_MIN

    def open(self, log_end: int, now: int) -> None:
        """The log was read: all that it has was there before.

        Args:
            now: monotonic, µs.
        """
        self.opened_end = log_end
        self._opened_at = now

    def covers(self, moment: int) -> bool:
        """Whether it is known here what was committed at a moment."""
        return moment >= self._opened_at or self.opened_end == 0

    def truncate(self, log_end: int) -> None:
        """Records at the log's end were replaced: what is committed there is new."""
        self.opened_end = min(self.opened_end, log_end)

    def record(self, high_watermark: int, now: int) -> None:
        """The high watermark has moved.

        Args:
            now: monotonic, µs.
        """
        if high_watermark < self.last:  # an unclean election: what was committed beyond is no more
            self._forget_beyond(high_watermark)
        self.last = high_watermark
        if high_watermark <= self.opened_end or not self._times:
            self._times = array("q", [now])
            self._offsets = array("q", [min(high_watermark, self.opened_end)])
        if high_watermark > self._offsets[-1]:
            self._times.append(now)
            self._offsets.append(high_watermark)
            count = len(self._times)
            if count > self._thin_beyond and (count > MARKS_MAX or now >= self._thin_at):
                self._thin_out(now)

    def as_of(self, moment: int) -> PastWatermark:
        """The high watermark at a moment; monotonic, µs."""
        if not self._times:
            return PastWatermark(max(self.last, 0), -1)
        at = bisect_right(self._times, moment) - 1
        if at <= 0:
            return PastWatermark(self._offsets[0], -1)
        return PastWatermark(self._offsets[at], moment - self._times[at])

    def _forget_beyond(self, offset: int) -> None:
        while self._offsets and self._offsets[-1] > offset:
            self._offsets.pop()
            self._times.pop()
        self.truncate(offset)

    def _thin_out(self, now: int) -> None:
        """Drops each mark whose successor follows soon after the mark that is kept before it."""
        times = self._times
        kept = [0]
        for at, replaced_at in enumerate(times[2:], 1):
            if replaced_at - times[kept[-1]] >= (now - replaced_at) // GAP_FRACTION:
                kept.append(at)
        kept.append(len(times) - 1)
        self._times = array("q", [times[at] for at in kept])
        self._offsets = array("q", [self._offsets[at] for at in kept])
        self._thin_at = now + THINNING_PAUSE_US
        self._thin_beyond = len(kept) + max(NEW_MARKS_MIN, len(kept) // 2)
