"""Decides at which offsets a restore puts records and readers, if the cluster has lost saved records. Pure.

After an unclean election or a start from a disk image, a partition lacks records that the backup has, and gives their
offsets to new records. The backup then keeps its old copy of the partition, and begins another. Each copy is one
*history* of the partition. A history may share its first records with an earlier history; its other records are its
*later* records. A restore has to keep all records, so it gives each one a *place*, which is its offset in the restored
partition. The later records move behind the records of all earlier histories:

    first history     a b c d e            offsets 0 to 4
    second history    a b c x y            d and e were lost
    places            a b c d e x y

Here, the second history has `shared_end` 3, `later_from` 3 and `shift` 2.

A *reader* is a group or a queue. Its offset does not say to which history it refers: offset 4 may mean that it has read
d, or x. So it goes to the first place that it may not have read, and repeats records rather than skipping any. Only a
stream app's position (`place_position`) is placed by its leader epoch alone, since it must repeat nothing.

A *hole* is a range of offsets that a copy lacks because the cluster could not read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from zbroker.backup.holes import Hole, uncovered
from zbroker.backup.job_records import jobs_in
from zbroker.backup.manifest import OldCopy, SavedPartition, SavedReader
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.messages import JobListing


@dataclass
class History:
    """A copy among the others of its partition.

    Attributes:
        holes: the copy's holes.
        parent: the history that it continues; None for the first.
        shared_end: the offset behind its last batch that an earlier history has too.
        later_from: the offset of its first later batch, or else its end.
        shift: what is added to the offsets from `later_from` on.
        first_epoch: readers with this leader epoch or a higher one have read later records.
    """

    copy: SavedPartition
    holes: list[Hole]
    parent: History | None = None
    shared_end: int = 0
    later_from: int = 0
    shift: int = 0
    first_epoch: int = MAX_INT64

    @property
    def end(self) -> int:
        """The place behind this history and all earlier ones."""
        return self.copy.end_offset + self.shift

    def place(self, offset: int) -> int:
        """Returns the place of a record."""
        return self.parent.place(offset) if self.parent and offset < self.later_from else offset + self.shift

    def place_behind(self, end: int) -> int:
        """Returns the place behind the records below an offset."""
        return self.place(end - 1) + 1 if end > 0 else 0

    def places(self, ranges: Iterable[Hole]) -> Iterator[Hole]:
        """Yields the places of some ranges of offsets."""
        for first, end in ranges:
            if self.parent and first < self.later_from:
                yield from self.parent.places([(first, min(end, self.later_from))])
            if end > max(first, self.later_from):
                yield max(first, self.later_from) + self.shift, end + self.shift

    def readable(self) -> list[Hole]:
        """Returns the places that a reader of this history has passed at its end."""
        own = [(0, self.shared_end), (self.later_from, self.copy.end_offset)]
        return list(self.places(uncovered(own, self.holes)))


def find_holes(histories: Sequence[History]) -> list[Hole]:
    """Returns the places that a history could not read, and that no other history has."""
    everything = [(0, histories[-1].end)]
    elsewhere = everything
    for one in histories:
        elsewhere = uncovered(elsewhere, one.places(one.holes))
    holes = uncovered(everything, elsewhere)
    for one in histories:
        holes = uncovered(holes, one.readable())
    return holes


def unmoved_end(histories: Sequence[History]) -> int:
    """Returns the offset below which the records of all histories keep their offsets."""
    return min((one.later_from for one in histories if one.shift), default=histories[-1].end)


def place_position(histories: Sequence[History], offset: int, epoch: int) -> int:
    """Returns the place of a reader that knows its epoch, and must not read any record twice."""
    at = max((at for at, one in enumerate(histories) if epoch >= one.first_epoch), default=0)
    return min(histories[at].place_behind(offset), histories[at].end)


def place_reader(
    histories: Sequence[History], name: str, reader: SavedReader, start: int
) -> tuple[int, int, list[JobListing]]:
    """Returns where a group or a queue goes on.

    Args:
        name: the reader's name in `OldCopy`.
        reader: as the last run has saved it.
        start: the restored partition's first offset.

    Returns:
        The first place that it may not have read; the place that it had reached in the last history; and a queue's
            listed jobs at their places.
    """
    olds = histories[-1].copy.earlier
    states = [*(old.seen.readers.get(name, SavedReader(0)) for old in olds), reader]
    unread: list[Hole] = []
    jobs: dict[int, JobListing] = {}
    reached = 0
    for at, (history, state) in enumerate(zip(histories, states, strict=True)):
        is_sure = at == 0 or _counts_later_records(history, olds[at - 1], name, state)
        if at:
            readable = history.readable()
            unread = uncovered([*unread, (reached, histories[at - 1].end)], readable)
            jobs = {place: job for place, job in jobs.items() if uncovered([(place, place + 1)], readable)}
        offset = min(state.offset, history.copy.end_offset if is_sure else history.later_from)
        # A loss sends a reader back to its start. How far it had come among the lost records is in `unread`.
        lost = uncovered(history.holes, [(history.later_from, MAX_INT64)])
        reached = history.place(next((end for first, end in lost if first <= offset < end), offset))
        unread = [(first, min(end, reached)) for first, end in unread if first < reached]
        for job in jobs_in(state.jobs) if state.jobs else ():
            if job.offset < (history.copy.end_offset if job.discarded and is_sure else offset):
                jobs[history.place(job.offset)] = replace(job, offset=history.place(job.offset))
    unread = uncovered(uncovered(unread, [(0, start)]), find_holes(histories))
    return unread[0][0] if unread else reached, reached, list(jobs.values())


def _counts_later_records(history: History, old: OldCopy, name: str, state: SavedReader) -> bool:
    """Returns whether a reader has certainly got its offset since the loss.

    Without an epoch, the first offset that a run has found since may still be from before the loss.
    """
    if state.offset > history.copy.end_offset:
        return False
    if state.epoch >= history.first_epoch:
        return True
    before = old.seen.readers.get(name, SavedReader(-1)).offset
    return state.offset not in (before, old.doubtful.get(name, state.offset))
