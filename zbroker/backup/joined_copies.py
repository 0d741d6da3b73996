"""Reads several saved copies of one partition as a single log, with each record once.

If a cluster loses records that are saved, the backup keeps the partition's old files and begins a new *copy*. Each copy
is one *history* of the partition. The copies may share their first records, and then have different records at the same
offsets. A restore needs them as one log:

1. `compare` finds where each history parts from the earlier ones. Two batches are the same if they have the same
   offset, leader epoch and append time, which packing, erasures and compaction all keep.
2. `histories` gives each record its *place*, the offset in the restored partition: later histories go behind earlier
   ones. `join` returns an object that stands for all copies.
3. `read_batches` merges the batches by place, and stamps them with it. A batch that its producer has sent again after
   the loss becomes a blank, and so does a batch of a transaction that was open when the backup ended.
"""

from __future__ import annotations

import contextlib
import heapq
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from operator import itemgetter

from msgspec.structs import replace

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.histories import History, find_holes, unmoved_end
from zbroker.backup.holes import holes_of, uncovered
from zbroker.backup.manifest import OUTSIDE_CUT, SavedFile, SavedPartition
from zbroker.errors import BackupError
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches, stamp
from zbroker.protocol.erasures import Rules, erase_in_chunk
from zbroker.protocol.markers import blank

READ_BYTES = 1 << 20
RESENT_MAX = 16
"""A producer's last batches that it may send again, because their acknowledgements were lost with the records."""

_Placed = tuple[int, bool, int, BatchHeader, Buffer]
"""A batch's place, whether a cut omits it, the number of its history, its header, and its bytes."""


class JoinedCopy(SavedPartition):
    """All copies of a partition, as a restore sees them. Its offsets are places, and it is never saved.

    Attributes:
        rules: for each history, the erasures that its files may still lack.
    """

    histories: Sequence[History] = ()
    rules: Sequence[Rules] = ()
    is_compacted: bool = False

    @property
    def copies(self) -> list[SavedPartition]:
        """The copies that have the files."""
        return [one.copy for one in self.histories]

    @property
    def shared_end(self) -> int:
        """The offset below which the restored partition has the cluster's records at their offsets."""
        return unmoved_end(self.histories)

    def files_to_restore(self) -> list[SavedFile]:
        """Returns the files that a restore reads."""
        return [file for copy in self.copies for file in copy.files_to_restore()]


def compare(folder: BackupFolder, copy: SavedPartition, *, is_compacted: bool) -> list[History]:
    """Returns the histories of a partition, the oldest first. Damaged files count as empty."""
    histories: list[History] = []
    for one in copy.copies:
        skipped = [(0, one.lost_below)] if one.lost_below else []
        history = History(one, skipped + holes_of(one, is_compacted=is_compacted))
        if histories:
            _find_parting(folder, history, histories)
        histories.append(history)
    return histories


def _find_parting(folder: BackupFolder, history: History, earlier: list[History]) -> None:
    others = [_Cursor(folder, one.copy) for one in earlier]
    last_end = max(one.copy.end_offset for one in earlier)
    parent, first_later = earlier[-1], None
    for header in _headers(folder, history.copy):
        if sharing := [one for one, other in zip(earlier, others, strict=True) if other.has(header)]:
            parent, history.shared_end, first_later = sharing[-1], header.next_offset, None
        elif first_later is None:
            first_later = header
        if header.base_offset >= last_end:
            break
    history.parent = parent
    history.later_from = first_later.base_offset if first_later else history.copy.end_offset
    history.shift = max(earlier[-1].end, parent.place(history.later_from)) - history.later_from
    if first_later and all(first_later.leader_epoch > max(one.epochs) for one in others):
        history.first_epoch = first_later.leader_epoch


class _Cursor:
    """Looks for batches in a copy, in the order of their offsets."""

    def __init__(self, folder: BackupFolder, copy: SavedPartition) -> None:
        self._headers = _headers(folder, copy)
        self._header = next(self._headers, None)
        self._passed = 0
        self.epochs = {copy.epoch}

    def has(self, wanted: BatchHeader) -> bool:
        """Returns whether the copy's history has a batch, even if the copy has a gap there."""
        while self._header and self._header.base_offset < wanted.base_offset:
            self.epochs.add(self._header.leader_epoch)
            self._passed, self._header = self._header.next_offset, next(self._headers, None)
        if (found := self._header) is None:
            return False
        if self._passed <= wanted.base_offset and wanted.next_offset <= found.base_offset:  # pruned or compacted
            return wanted.leader_epoch <= found.leader_epoch and wanted.append_time <= found.append_time
        return _identity(found) == _identity(wanted)


def _identity(header: BatchHeader) -> tuple[int, int, int]:
    return header.base_offset, header.leader_epoch, header.append_time


def _headers(folder: BackupFolder, copy: SavedPartition) -> Iterator[BatchHeader]:
    for file in copy.files:
        with contextlib.suppress(BackupError):  # the check of the files names it
            for piece, _ in folder.batches(replace(copy, files=[file]), 0, READ_BYTES):
                yield from (header for _, header in iter_batches(piece))


def join(histories: list[History], rules: Sequence[Rules], *, is_compacted: bool, removed: bool) -> JoinedCopy:
    """Returns the copy that a restore reads. With `removed`, it also has the records that the cluster had deleted."""
    last = histories[-1].copy
    counted = histories[:1] if removed else histories
    starts = (one.place_behind(one.copy.start_offset) for one in counted if one.copy.start_offset > one.copy.lost_below)
    return JoinedCopy(
        last.partition, last.folder, max(starts, default=0), histories[-1].end,
        behind=last.behind, cut=OUTSIDE_CUT if last.cut else 0, holes=find_holes(histories),
        histories=histories, rules=rules, is_compacted=is_compacted,
    )  # fmt: skip


def read_batches(folder: BackupFolder, copy: SavedPartition, start: int, size: int) -> Iterator[tuple[memoryview, int]]:
    """Yields the batches of any copy, as `BackupFolder.batches` does."""
    if not isinstance(copy, JoinedCopy):
        yield from folder.batches(copy, start, size)
        return
    piece, following, source = bytearray(), 0, 0
    sent: dict[int, deque[tuple[int, int, int]]] = defaultdict(lambda: deque(maxlen=RESENT_MAX))
    # Of two equal batches the older wins: it may have been erased, which an old image of a disk has forgotten.
    streams = [_placed(folder, copy, number) for number in range(len(copy.histories))]
    for place, is_omitted, number, header, batch in heapq.merge(*streams, key=itemgetter(0, 1, 2)):
        if place < following or place + header.span <= start:
            continue
        if header.producer_id >= 0 and not is_omitted:
            recent = sent[header.producer_id]
            is_omitted = any(one[:2] == (header.base_sequence, header.crc) and one[2] < number for one in recent)
            if number < len(streams) - 1:
                recent.append((header.base_sequence, header.crc, number))
        moved = blank(header) if is_omitted else bytearray(batch)
        stamp(
            moved, base_offset=place, append_time=header.append_time, run_time=header.run_time,
            leader_epoch=header.leader_epoch, stamp_attributes=header.stamp_attributes,
        )  # fmt: skip
        if piece and (number != source or len(piece) + len(moved) > size):  # epochs must not fall within a piece
            yield memoryview(piece), following
            piece = bytearray()
        piece += moved
        following, source = place + header.span, number
    if piece:
        yield memoryview(piece), following


def _placed(folder: BackupFolder, joined: JoinedCopy, number: int) -> Iterator[_Placed]:
    history, rules = joined.histories[number], joined.rules[number]
    compacted = _compacted_since(joined, number)
    for piece, _ in folder.batches(history.copy, history.copy.start_offset, READ_BYTES):
        chunk = memoryview(erase_in_chunk(piece, rules)) if rules else piece
        for at, header in iter_batches(chunk):
            place = history.place(header.base_offset)
            if not compacted or uncovered([(place, place + 1)], compacted):
                yield place, history.copy.omits(header.base_offset), number, header, chunk[at : at + header.size]


def _compacted_since(joined: JoinedCopy, number: int) -> list[tuple[int, int]]:
    """Returns the places at which a later history decides, since it has removed tombstones that no copy has."""
    deciding = [one for one in joined.histories[number + 1 :] if one.copy.tombstones_at_start > one.shared_end]
    shared = (hole for one in deciding for hole in one.places(uncovered([(0, one.shared_end)], one.holes)))
    return sorted(shared) if joined.is_compacted else []
