"""Decides for each offset of a partition whether it is in an archived file, in the log, or missing, and why. Pure.

Queries, replays and the archiving bridge all ask here, so that they agree on which records exist. No record may be read
twice, and none may be missing without a gap that says so.

For example, the files cover the offsets 0 to 99 and 200 to 299, because somebody has deleted the file between them. The
log has 150 to 399. `cover` then says to read 150 to 199 and 300 to 399 from the log, and reports 100 to 149 as a gap
with the reason "no_file".

After a restore, the same offset may stand for different records in different generations. So the log fills a hole in an
earlier generation only below the offset up to which it shares that generation's records.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from zbroker.data.archive.files import DataFile, Generation

Reason = Literal["expired", "no_file", "not_archived", "damaged", "compacted", "open_transaction"]
"""Why records are missing:

- expired: they were deleted before the oldest record that is kept.
- no_file: the archive has a hole, and the log no longer has the records.
- not_archived: the log deleted them before the bridge had archived them.
- damaged: the log cannot read them.
- compacted: later records with their keys have replaced them.
- open_transaction: they cannot be read until a transaction has ended."""


class Gap(NamedTuple):
    """Offsets of a partition whose records are missing. Compaction has removed only some of a gap's offsets."""

    partition: int
    generation: int
    offsets: range
    reason: Reason


class Log(NamedTuple):
    """A partition's log.

    Attributes:
        offsets: those that can be read.
        generation: that of the records behind the files. Its `end` is where the files end.
        resume_at: the first offset that may have a record which comes after the files' records.
    """

    offsets: range
    generation: Generation
    resume_at: int


class Coverage(NamedTuple):
    """What a partition's files lack.

    Attributes:
        reads: the offsets that the log supplies, each with their generation. The offsets behind the files come last.
    """

    reads: list[tuple[range, int]]
    gaps: list[Gap]


def continued(generations: Sequence[Generation], latest: Generation) -> tuple[Generation, ...]:
    """Returns the generations once the last has grown, or a new generation has begun."""
    if generations and generations[-1].number == latest.number:
        return (*generations[:-1], replace(latest, first=generations[-1].first))
    return (*generations, latest)


def may_have_holes(files: Sequence[DataFile]) -> bool:
    """Returns False if the names alone show that the files lack no offset before their end."""
    if files and (len(files) != files[-1].number or files[0].first or files[-1].generation > 1):
        return True
    return any(after.first != before.end for before, after in itertools.pairwise(files))


def cover(partition: int, files: Sequence[DataFile], generations: Sequence[Generation], log: Log | None) -> Coverage:
    """Returns what has to be read from the log, and what is missing. Files without holes need no `generations`."""
    shared = {one.number: _shared_offsets(one, generations, log) for one in generations}
    taken = [_common(range(file.first, file.end), shared[file.generation]) for file in files if generations]
    tail = range(0) if log is None else range(max(log.resume_at, log.offsets.start), log.offsets.stop)
    taken.append(tail)
    kept = [(file.generation, file.first) for file in files[:1]]
    reads = []
    gaps = []
    for generation in generations:
        number = generation.number
        stored = [range(file.first, file.end) for file in files if file.generation == number]
        for hole in _without(range(generation.first, generation.end), stored):
            in_log = _common(hole, shared[number])
            reads += [(offsets, number) for offsets in _without(in_log, taken)]
            if in_log:
                taken.append(in_log)
                kept.append((number, in_log.start))
            for offsets in _without(hole, [in_log]):
                is_oldest = (number, offsets.start) < min(kept)
                gaps.append(Gap(partition, number, offsets, "expired" if is_oldest else "no_file"))
    if log is not None:
        number = log.generation.number
        if deleted := deleted_behind(log.generation.end, log.offsets.start):
            gaps.append(Gap(partition, number, deleted, "not_archived" if files else "expired"))
        reads.append((tail, number))
    return Coverage(reads, gaps)


def lost_by_topic(generations: Sequence[Generation], present: Generation | None) -> dict[int, int]:
    """Returns, by earlier generation, the offset from which the present topic no longer has that generation's records.

    A restore, a deletion of the topic, or a node that started from an old disk image has taken them.

    Args:
        present: None if the topic no longer has the partition.
    """
    if present is None:
        return {one.number: 0 for one in generations}
    return {one.number: _shared_end(one, generations, present) for one in generations if one.number < present.number}


def deleted_behind(covered: int, log_start: int, reported: int | None = None) -> range:
    """Returns the offsets between the files' end and the log's start, without those before `reported`."""
    if reported is not None and covered < reported <= log_start:
        return range(reported, log_start)
    return range(covered, log_start)


def _shared_offsets(generation: Generation, generations: Sequence[Generation], log: Log | None) -> range:
    """Returns the offsets at which the log has a generation's records."""
    if log is None:
        return range(0)
    return _common(log.offsets, range(_shared_end(generation, generations, log.generation)))


def _shared_end(generation: Generation, generations: Sequence[Generation], present: Generation) -> int:
    """Returns the offset below which a generation's records belong to the present topic, even if they have expired."""
    end = max(min(end, present.shared_ends.get(topic_id, 0)) for topic_id, end in generation.shared_ends.items())
    for later in continued(generations, present):
        # An old disk image keeps the topic's id, and gives the offsets to other records.
        if later.number > generation.number and later.shared_ends == generation.shared_ends:
            end = min(end, later.first)
    return end


def _common(one: range, other: range) -> range:
    return range(max(one.start, other.start), min(one.stop, other.stop))


def _without(offsets: range, others: Iterable[range]) -> Iterator[range]:
    if not offsets:
        return
    start = offsets.start
    for other in sorted(filter(None, others), key=lambda other: other.start):
        if part := range(start, min(other.start, offsets.stop)):
            yield part
        start = max(start, other.stop)
    if part := range(start, offsets.stop):
        yield part
