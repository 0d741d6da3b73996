"""Decides whether a partition's gaps concern a queried period, and describes them for the user. `coverage` finds them.

A query has to warn if records of its period are missing, but a query of last week should not warn of a file that was
lost last year. A gap is a range of offsets whose records are gone, so its times have to be estimated from its
neighbours:

- A gap begins at the timestamp of the record before it.
- It ends at the newest timestamp of the missing records, which the log and the next file's footer store. If an earlier
  version deleted the records, that is not stored, and the arrival of the next record counts instead.

Earlier versions also did not store which offsets compaction had removed. In their files of a compacted topic, every
unused offset counts as compacted.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from zbroker.base.text import format_count
from zbroker.client.expiry import EXPIRY_NOTE, reaches_expired
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.data.archive.coverage import Gap, Reason
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicFiles
from zbroker.formats.times import now_ms
from zbroker.protocol.timestamps import believable_times
from zbroker.protocol.unreadable import VOID

_NOTES: dict[Reason, str] = {
    "expired": EXPIRY_NOTE,
    "no_file": "the archive lacks {count} of {place}, the first at {first}: their file was deleted, or the records "
    "were lost before they were archived",
    "not_archived": "{offsets} of {place} were deleted before they were archived",
    "damaged": "{offsets} of {place} are damaged, and left out",
    "compacted": "earlier versions may be missing, because {place} was compacted within {offsets}",
    "open_transaction": "an open transaction holds back the records of {place} from offset {first} on",
}
RANGES_SHOWN = 5
NEIGHBOURS = 1000
"""How many records beside a gap are searched for a believable timestamp."""


def describe_gaps(topic: str, gaps: Iterable[Gap]) -> Iterator[str]:
    """Yields a warning for each partition, generation and reason."""
    groups = defaultdict(list)
    for gap in gaps:
        groups[gap.partition, gap.generation, gap.reason].append(gap.offsets)
    for (partition, generation, reason), ranges in groups.items():
        offsets = ", ".join(f"{one.start} to {one.stop - 1}" for one in ranges[:RANGES_SHOWN])
        if len(ranges) > RANGES_SHOWN:
            offsets += f" and others up to {ranges[-1].stop - 1}"
        place = f"{topic}/{partition}" + (f" (generation {generation})" if generation > 1 else "")
        count = format_count(sum(map(len, ranges)), "offset")
        yield _NOTES[reason].format(place=place, offsets=f"offsets {offsets}", count=count, first=ranges[0].start)


def _nearest(timestamps: Iterable[int]) -> int | None:
    believable = believable_times(now_ms())
    return next((time for time in itertools.islice(timestamps, NEIGHBOURS) if time in believable), None)


class FileGaps:
    """Relates gaps to a partition's files. It opens only the files next to a gap."""

    def __init__(self, folder: TopicFiles | None, files: Sequence[DataFile]) -> None:
        self._folder = folder
        self._files = files

    def of_period(self, gaps: Iterable[Gap], period: Period) -> list[Gap]:
        """Returns the gaps that may have had records of a period."""
        return [gap for gap in gaps if self._concerns(gap, period)]

    def compacted(self, period: Period) -> Iterator[Gap]:
        """Yields what compaction removed before it was archived, for the files in and next to a period."""
        if self._folder is None or not self._files or not self._folder.footer(self._files[-1]).compacted:
            return
        for previous, file in zip([None, *self._files], self._files, strict=False):
            if period != ALWAYS and not self._is_near(previous, file, period):
                continue
            footer = self._folder.footer(file)
            offsets = range(*footer.removed or (file.first, file.end))
            if footer.removed is None:
                with self._folder.reading(file.name) as source:
                    if not footer.compacted or source.metadata.num_rows == len(offsets):
                        continue
            if offsets:
                yield Gap(file.partition, file.generation, offsets, "compacted")

    def _is_near(self, previous: DataFile | None, file: DataFile, period: Period) -> bool:
        """Returns whether a period reaches into a file, or into the time since the previous file."""
        assert self._folder is not None
        if not self._folder.may_have(file, range(period.since, LATEST)):
            return False
        earlier = range(EARLIEST, period.until)
        return previous is None or any(self._folder.may_have(one, earlier) for one in (previous, file))

    def _concerns(self, gap: Gap, period: Period) -> bool:
        if gap.reason == "no_file" and self._is_void(gap):
            return False
        if period == ALWAYS:
            return gap.reason != "expired"
        newest = self._newest_in(gap)
        if gap.reason == "expired":
            return reaches_expired(period, newest, _nearest(self._times_after(gap)))
        oldest = _nearest(self._times_before(gap))
        return period.overlaps(EARLIEST if oldest is None or oldest > newest else oldest, newest)

    def _is_void(self, gap: Gap) -> bool:
        """Returns whether `--afresh` has deleted a gap's records."""
        file = self._file_after(gap)
        if file is None or self._folder is None or file.generation != gap.generation:
            return False
        return self._folder.footer(file).earlier_until == VOID

    def _newest_in(self, gap: Gap) -> int:
        """Returns the newest time that a gap's records may have had."""
        file = self._file_after(gap)
        if file is not None and self._folder is not None and gap.reason != "compacted":
            footer = self._folder.footer(file)
            known = footer.earlier_until if file.generation == gap.generation else None
            if bounds := [time for time in (known, footer.arrival) if time is not None]:
                return min(bounds)
        return _nearest(self._times_after(gap)) or LATEST

    def _file_after(self, gap: Gap) -> DataFile | None:
        end = (gap.generation, gap.offsets.stop)
        return next((file for file in self._files if (file.generation, file.end) > end), None)

    def _times_before(self, gap: Gap) -> Iterable[int]:
        for file in reversed(self._files):
            if (file.generation, file.first) < (gap.generation, gap.offsets.start):
                end = gap.offsets.start if file.generation == gap.generation else file.end
                return self._times_in(file, range(end), step=-1)
        return ()

    def _times_after(self, gap: Gap) -> Iterable[int]:
        file = self._file_after(gap)
        if file is None:
            return ()
        first = gap.offsets.stop if file.generation == gap.generation else 0
        return self._times_in(file, range(first, file.end), step=1)

    def _times_in(self, file: DataFile, offsets: range, step: int) -> Iterator[int]:
        assert self._folder is not None
        with self._folder.reading(file.name) as source:
            for group in range(source.num_row_groups)[::step]:
                table = source.read_row_group(group, ["_offset", "_timestamp"])
                times = table["_timestamp"].cast(pa.int64())
                for row in range(len(table))[::step]:
                    if table["_offset"][row].as_py() in offsets:
                        yield times[row].as_py()
