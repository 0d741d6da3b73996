"""The rules for erasures. They go by the records as they were first written, and use nothing of a node's own filter.

`erasure-exact`: a record differs from the one that was written only by being nil, and only where an erasure selects it.
`erasure-reads`: a node that has applied an erasure serves none of its records.
`erasure-bytes`: a log that has finished an erasure has none of its records in any file, and gets none again.
`erasure-turns`: two replicas never replace segments within a card's delay of each other.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from simulation.kept_bytes_invariants import TrueFiles

from zbroker.core.log import cut_off, file_names
from zbroker.core.log.erasing import state as erasing_state
from zbroker.core.log.erasing.rewriting import SaveErased, SwapRewritten
from zbroker.core.log.journal import frames
from zbroker.core.log.packs.file import PackedFile
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.segment import DamagedRange, ScanCursor, scan_file
from zbroker.protocol import markers
from zbroker.protocol.batch import BatchHeader, crc32c, decode_records, read_header
from zbroker.testing.simulator.errors import InvariantViolated

VALUE = re.compile(rb"<\d+:[0-9a-f]{8}>")
"""Each value has a number of its own, and its checksum. A compressed batch has pieces of several values in a row."""


def stamp_checksum(header: BatchHeader) -> int:
    """A checksum of what no erasure changes in a batch. `ErasureObserver` compares the records themselves."""
    fields = (header.append_time, header.run_time, header.base_timestamp, header.producer_id, header.base_sequence)
    return crc32c(repr(fields).encode())


class Row(NamedTuple):
    folder: str
    offset: int
    epoch: int
    timestamp: int
    key: bytes | None
    value: bytes | None


class Selection(NamedTuple):
    """An erasure as its user means it. `ends`: offset and epoch by folder."""

    ends: dict[str, tuple[int, int]]
    keys: tuple[bytes, ...] = ()
    since: int | None = None
    until: int | None = None

    def selects(self, row: Row) -> bool:
        end, epoch = self.ends.get(row.folder, (0, -1))
        is_in_period = (self.since or 0) <= row.timestamp < (self.until or 1 << 62)
        return row.offset < end and row.epoch <= epoch and is_in_period and (not self.keys or row.key in self.keys)


def rows_of(folder: str, batch: bytes) -> list[Row | None]:
    header = read_header(batch)
    records = () if header.is_control else decode_records(batch, 0, markers.plain_header(header))
    return [
        record and Row(folder, offset, header.leader_epoch, header.base_timestamp + record[0], record[1], record[2])
        for offset, record in enumerate(records, header.base_offset)
    ]


def split(chunk: bytes) -> Iterator[bytes]:
    while chunk:
        size = read_header(chunk).size
        yield chunk[:size]
        chunk = chunk[size:]


class ErasureObserver:
    """Watches some topics.

    Attributes:
        selections: every erasure that was asked for, by id.
        written: every batch that any disk ever had, by folder, offset and leader epoch.
        turn_gap: microseconds that must pass between two replicas' swaps; 0 where faults may delay a swap.
    """

    def __init__(self, ledger) -> None:
        self._ledger = ledger
        self.topic_ids: set[str] = set()
        self.selections: dict[str, Selection] = {}
        self.written: dict[tuple[str, int, int], tuple[BatchHeader, list[Row | None]]] = {}
        self.turn_gap = 0
        self.checks: Counter[str] = Counter()
        self._by_value: dict[bytes, Row] = {}
        self._swaps: dict[str, tuple[str, int]] = {}
        self._has_swapped = False

    def watches(self, folder: str) -> bool:
        return folder.count("/") == 2 and folder.split("/")[1] in self.topic_ids

    def known_to(self, machine, folder: str, last: str | None = None) -> list[Selection]:
        """The erasures in a node's metadata: all, or those up to the one with an id."""
        topic = machine.broker.metadata.topics.get(folder.split("/")[1])
        ids = [erasure.id for erasure in topic.erasures] if topic else []
        if last is not None:
            ids = ids[: ids.index(last) + 1] if last in ids else []
        return [self.selections[each] for each in ids if each in self.selections]

    # Batches ---

    def _check_batch(self, who: str, folder: str, batch: bytes, gone: list[Selection], rule: str) -> None:
        header, rows = read_header(batch), rows_of(folder, batch)
        if markers.is_blank(header) and not header.is_marker:
            return
        place = (folder, header.base_offset, header.leader_epoch)
        if place not in self.written:
            if header.is_compacted:
                return
            self.written[place] = (header, rows)
            self._by_value |= {VALUE.match(row.value)[0]: row for row in rows if row and row.value}
        for row, first in zip(rows, self.written[place][1], strict=True):
            if row is None:
                self.checks["erasure-exact nil"] += 1
                is_selected = first is None or any(each.selects(first) for each in self.selections.values())
                if not (is_selected or header.is_compacted):
                    raise InvariantViolated(f"erasure-exact: {who} nil for {first}, which nobody has erased")
            elif row != first:
                raise InvariantViolated(f"erasure-exact: {who} {row} for {first}")
            elif any(each.selects(row) for each in gone):
                raise InvariantViolated(f"{rule}: {who} {row}, which is erased")

    def on_served(self, process, folder: str, chunk: bytes) -> None:
        if self.watches(folder):
            gone = self.known_to(process.machine, folder)
            self.checks["erasure-reads chunks"] += bool(gone)
            for batch in split(chunk):
                self._check_batch(f"{process.name} serves", folder, batch, gone, "erasure-reads")

    # Disks ---

    def on_disk_request(self, process, request) -> None:
        self._has_swapped = isinstance(request, SwapRewritten)
        if self._has_swapped:
            self._check_turn(process, request.owner)
        if isinstance(request, SaveErased) and self.watches(request.owner):
            self.checks["erasure-bytes finished"] += 1
            self.check_files(process.machine, request.owner, request.erased.id)
            self._check_has_all(process.machine, request.owner, request.erased.id)

    def _check_has_all(self, machine, folder: str, finished: str) -> None:
        """Checks that a finished log has nothing left to copy that a late leader could give it with erased records."""
        gone = self.known_to(machine, folder, finished)
        for stored in self._ledger(folder).batches_between(machine.disk_logs.of(folder).written, 1 << 62):
            rows = self.written[folder, stored.base, stored.epoch][1]
            if any(each.selects(row) for each in gone for row in rows if row):
                raise InvariantViolated(f"erasure-bytes: {machine.name} has finished in {folder}, and lacks {stored}")

    def _check_turn(self, process, folder: str) -> None:
        self.checks["erasure-turns swaps"] += 1
        now = process.cluster.timeline.now
        other, then = self._swaps.get(folder, (process.name, 0))
        self._swaps[folder] = (process.name, now)
        if other != process.name and now - then < self.turn_gap:
            raise InvariantViolated(f"erasure-turns: {process.name} swaps in {folder} {now - then} µs after {other}")

    def on_write(self, process, copy, added, cut: int) -> None:
        if cut >= 0 and self.watches(copy.folder):
            finished = erasing_state.load(TrueFiles(process.machine.disk), copy.folder).id
            self._check_has_all(process.machine, copy.folder, finished)
        has_swapped, self._has_swapped = self._has_swapped, False
        if not self.watches(copy.folder) or not (added or has_swapped):
            return
        disk = process.machine.disk
        is_append = added and added is not copy.batches
        finished = erasing_state.load(TrueFiles(disk), copy.folder).id if is_append else ""
        gone = self.known_to(process.machine, copy.folder, finished)
        for batch in copy.last_write if is_append else stored_batches(disk, copy.folder):
            self._check_batch(f"{process.name} stores", copy.folder, batch, gone, "erasure-bytes")

    def check_files(self, machine, folder: str, last: str | None = None, *, is_kept: bool = True) -> None:
        """Checks that no file of a log, of the journal or in `cut-off` has a record of the log's erasures.

        Args:
            is_kept: False if the log has moved away. A node that hears of that by a snapshot leaves the log's folder.
        """
        gone = self.known_to(machine, folder, last)
        for top in (*[folder] * is_kept, frames.FOLDER, cut_off.FOLDER):
            for path, value in _values_below(machine.disk, top):
                row = self._by_value.get(value)
                if row is not None and row.folder == folder and any(each.selects(row) for each in gone):
                    raise InvariantViolated(f"erasure-bytes: {machine.name} has {row} in {path}")


def stored_batches(disk, folder: str) -> Iterator[bytes]:
    files = PackedFiles(TrueFiles(disk))
    for base in file_names.offsets(PackedFiles(disk).list(folder), file_names.LOG):
        path = file_names.path(folder, base, file_names.LOG)
        for found in scan_file(files, path, 0, ScanCursor(base), payloads=True):
            if not isinstance(found, DamagedRange):
                yield files.read(path, found[0], found[1].size)


def _values_below(disk, folder: str) -> Iterator[tuple[str, bytes]]:
    """Yields the values in all files below a folder, also in packs and compressed batches."""
    files = TrueFiles(disk)
    for path in (f"{folder}/{name}" for name in disk.list(folder)):
        if (size := disk.size(path)) < 0:
            yield from _values_below(disk, path)
            continue
        data = files.read(path, 0, size)
        if file_names.PACK in path:
            packed = PackedFile(files, path, size)
            data += packed.read(0, packed.size)
        yield from ((path, value) for value in VALUE.findall(data))
    for batch in stored_batches(disk, folder):
        if read_header(batch).compression:
            values = (VALUE.match(row.value or b"") for row in rows_of(folder, batch) if row)
            yield from ((folder, value[0]) for value in values if value)
