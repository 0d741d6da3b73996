"""Looks up the times around a partition's gaps, and describes the gaps. `coverage` decides what they mean."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from zbroker._util.text import format_count
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.formats.times import now_ms
from zbroker.history.archive import TopicFiles
from zbroker.history.coverage import Gap, Reason, concerns, estimate_times
from zbroker.history.files import CLOCK_SET_MS, DataFile

_NOTES: dict[Reason, str] = {
    "expired": "the period begins before the oldest kept record of {place}; {offsets} have expired or were deleted",
    "no_file": "the archive lacks {count} of {place}, the first at {first}: their file was deleted, or the records "
    "were lost before they were archived",
    "not_archived": "{offsets} of {place} were deleted before they were archived",
    "damaged": "{offsets} of {place} are damaged, and left out",
    "compacted": "earlier versions may be missing, because {place} was compacted within {offsets}",
    "open_transaction": "an open transaction holds back the records of {place} from offset {first} on",
}
RANGES_SHOWN = 5
NEIGHBOURS = 1000
"""How many records on each side of a gap tell its times."""
CLOCK_AHEAD_MS = 86_400_000
"""How far in the future a believable timestamp can be."""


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


def real_times(timestamps: Iterable[int], count: int) -> list[int]:
    """Returns the first timestamps from clocks that were set. Future times count only if there are no others."""
    limit = now_ms() + CLOCK_AHEAD_MS
    nearest = itertools.islice((time for time in timestamps if time >= CLOCK_SET_MS), NEIGHBOURS)
    times, fallback = itertools.tee(nearest)
    past = list(itertools.islice((time for time in times if time < limit), count))
    return past or list(fallback)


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
        if period == ALWAYS or (gap.reason == "expired" and period.since == EARLIEST):
            return None, None
        before = real_times(self._times_before(gap), NEIGHBOURS)
        after = real_times(self._times_after(gap), NEIGHBOURS if before else 1)
        return estimate_times(before, after)

    def _times_before(self, gap: Gap) -> Iterable[int]:
        for file in reversed(self._files):
            if (file.generation, file.first) < (gap.generation, gap.offsets.start):
                end = gap.offsets.start if file.generation == gap.generation else file.end
                return self._times_in(file, range(end), step=-1)
        return ()

    def _times_after(self, gap: Gap) -> Iterable[int]:
        for file in self._files:
            if (file.generation, file.end) > (gap.generation, gap.offsets.stop):
                first = gap.offsets.stop if file.generation == gap.generation else 0
                return self._times_in(file, range(first, file.end), step=1)
        return ()

    def _times_in(self, file: DataFile, offsets: range, step: int) -> Iterator[int]:
        assert self._folder is not None
        with self._folder.reading(file.name) as source:
            for group in range(source.num_row_groups)[::step]:
                table = source.read_row_group(group, ["_offset", "_timestamp"])
                times = table["_timestamp"].cast(pa.int64())
                for row in range(len(table))[::step]:
                    if table["_offset"][row].as_py() in offsets:
                        yield times[row].as_py()
