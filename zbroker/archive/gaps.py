"""Looks up the times around a partition's gaps, and describes the gaps. `coverage` decides what they mean."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from zbroker._util.text import format_count
from zbroker.archive.coverage import Gap, Reason, concerns, estimate_times
from zbroker.archive.files import DataFile
from zbroker.archive.folders import TopicFiles
from zbroker.client.expiry import EXPIRY_NOTE, NEIGHBOURS, estimate_expiry, reaches_expired, real_times
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.formats.times import now_ms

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


def describe_gaps(topic: str, gaps: Iterable[Gap]) -> Iterator[str]:
    """Yields a note for each partition, generation and reason."""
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


class FileGaps:
    """Relates gaps to a partition's files. It opens only the files next to a gap."""

    def __init__(self, folder: TopicFiles | None, files: Sequence[DataFile]) -> None:
        self._folder = folder
        self._files = files

    def of_period(self, gaps: Iterable[Gap], period: Period) -> list[Gap]:
        """Returns the gaps that may have had records of a period."""
        return [gap for gap in gaps if concerns(gap, *self._times_around(gap, period), period)]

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

    def _times_around(self, gap: Gap, period: Period) -> tuple[int | None, int | None]:
        if period == ALWAYS:
            return None, None
        now = now_ms()
        before = real_times(self._times_before(gap), NEIGHBOURS, now)
        after = real_times(self._times_after(gap), NEIGHBOURS if before else 1, now)
        oldest, newest = estimate_times(before, after)
        if gap.reason == "expired" and not reaches_expired(period, newest):
            arrival = self._arrival_after(gap)
            if arrival is not None and reaches_expired(period, arrival):  # the first record may be a late upload
                newest = estimate_expiry(real_times(self._times_after(gap), NEIGHBOURS, now), arrival)
        return oldest, newest

    def _arrival_after(self, gap: Gap) -> int | None:
        """Returns when the leader got the first record behind a gap, if that is known."""
        file = self._file_after(gap)
        return None if file is None or self._folder is None else self._folder.footer(file).arrival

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
