"""Keeps track of the rows of a view that an SQL table lacks because they do not fit, and tries them again.

A view's compacted topic keeps the newest version of each row, so such a row needs no topic for errors, and goes to one
only if `--errors-to` is given or the row cannot be tracked here. Otherwise the bridge writes a *withdrawal* in its
place: a record that only deletes the row's outdated version from the table. The list of `removals`, a table in the same
database, keeps the row's offset until its next version comes. The bridge reads the row from that offset again from time
to time, until it fits, as it may after the owner has changed a column's type. Meanwhile a finding names the missing
rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, islice
from math import inf
from time import monotonic

from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeRun, PositionsMoved
from zbroker.data.bridge.set_aside.own_topic import own_topic
from zbroker.data.bridge.sql.database import Database
from zbroker.data.bridge.sql.errors import TopicPartitionOffset, place_of
from zbroker.data.bridge.sql.positions import Positions
from zbroker.data.bridge.sql.removals import Removals, RowId, id_of
from zbroker.data.bridge.sql.rows import Row
from zbroker.formats.row_versions import (
    KEYS,
    VIEW_HEADER,
    as_row,
    is_plain,
    is_withdrawal,
    key_row,
    kind_in,
    replaced_in,
    row_in,
    shown_key,
)
from zbroker.formats.values import escaped_text

RETRY_PAUSE_S = 10.0
PAUSE_PER_RETRY_S = 20
"""Many rows make the pause longer, so that trying them takes at most a twentieth of the bridge's time."""
RECORDS_AT_ONCE = 1000
KEY_BYTES_SHOWN = 40
REASON_SHOWN = 140


def withdrawal_of(record: Record, row: bytes) -> Record:
    """Returns a record with headers that remove its own row."""
    return as_row(record, row, [*replaced_in(record.headers), row], KEYS)


class LeftOutRows:
    """Decides which misfits are left out, tries them again, and keeps `BridgeRun.left_out` up to date."""

    def __init__(
        self, job: BridgeRun, admin: BatchClient, database: Database, positions: Positions, removals: Removals
    ) -> None:
        self._job = job
        self._admin = admin
        self._database = database
        self._positions = positions
        self._removals = removals
        self._partitions: set[TopicPartition] = set()
        """The compacted partitions that the bridge reads."""
        self._rows: dict[RowId, str] = {}
        """The key and the reason of each row, as a finding has them."""
        self._undeletable: TopicPartitionOffset | None = None
        self._retry_at = -inf

    def __bool__(self) -> bool:
        return bool(self._rows)

    @property
    def is_due(self) -> bool:
        """Whether it is time for `retry`."""
        return bool(self._rows) and monotonic() >= self._retry_at

    def follow(self, partitions: Sequence[TopicPartition]) -> None:
        """Takes over partitions whose positions are known."""
        topics = self._positions.topics
        self._partitions.update(tp for tp in partitions if "compact" in str(topics[tp.topic].settings["cleanup"]))
        self._undeletable = None

    def forget(self) -> None:
        """Gives up all partitions, since another bridge may have them now."""
        self._partitions.clear()
        self._rows.clear()
        self._job.left_out = None

    def takes(self, record: Record) -> bool:
        """Returns whether a record that does not fit is left out. Otherwise it needs a topic for errors."""
        headers = record.headers
        if kind_in(headers) != KEYS or VIEW_HEADER not in dict(headers) or is_withdrawal(headers):
            return False
        if (record.topic, record.partition) not in self._partitions:
            return False
        if self._removals.is_stored is False or place_of(record) == self._undeletable:
            return False
        settings = self._job.settings
        return settings.errors_to in (None, own_topic(settings)) or id_of(record) in self._rows

    def note_undeletable(self, record: Record) -> None:
        """Takes note that the database refuses to delete the outdated version of a record's row."""
        self._undeletable = place_of(record)

    def identified(self, record: Record) -> Record:
        """Returns a plain tombstone for one of the rows as its withdrawal, and any other record unchanged."""
        if record.value is not None or not is_plain(record):
            return record
        row = key_row(record.key)
        return withdrawal_of(record, row) if (record.topic, row.decode()) in self._rows else record

    def committed(self, rows: Sequence[Row]) -> None:
        """Takes note of the rows of a transaction."""
        if not self._rows and not any(row.misfit for row in rows):
            return
        has_new = False
        for row in rows:
            row_id = id_of(row.record)
            if row.misfit:
                has_new |= not self._rows.get(row_id)
                self._rows[row_id] = _describe(row)
            else:
                self._rows.pop(row_id, None)
        self._tell()
        if has_new and self._job.left_out and not self._job.settings.has_end:
            self._job.warn_seldom("left out", self._job.left_out)

    def retry(self, write: Callable[[Sequence[Record]], int]) -> None:
        """Hands the listed rows to `write`, which returns how many of them it is done with."""
        if not self._partitions:
            return
        began_at = monotonic()
        self._retry_at = began_at + RETRY_PAUSE_S
        with self._database.transaction() as connection:
            listed = self._removals.left_out(connection)
        if not (listed or self._rows):
            return
        present: set[RowId] = set()
        records = self._read(listed, present)
        while backlog := list(islice(records, RECORDS_AT_ONCE)):
            for row_id in map(id_of, backlog):
                self._rows.setdefault(row_id, "")
            while backlog:
                if self._job.stopping.is_set():
                    return
                del backlog[: write(backlog)]
                self._job.note_call_progress()
        self._rows = {row_id: text for row_id, text in self._rows.items() if row_id in present}
        self._tell()
        self._retry_at = monotonic() + max(RETRY_PAUSE_S, PAUSE_PER_RETRY_S * (monotonic() - began_at))

    def _read(self, listed: dict[TopicPartitionOffset, RowId], present: set[RowId]) -> Iterator[Record]:
        """Yields the listed records, unless they are gone from their topic, or the bridge has yet to reach them.

        It adds their rows to `present`, and also those whose records cannot be read at the moment.
        """
        for (topic, partition), places in groupby(sorted(listed), lambda place: place[:2]):
            tp = TopicPartition(topic, partition)
            if tp not in self._partitions:
                continue
            position = self._positions.next_offset(tp) or 0
            history = PartitionHistory(self._admin, self._positions.topics[topic], partition)
            for place in places:
                _, _, offset = place
                if offset >= position and listed[place] in self._rows:
                    raise PositionsMoved  # another bridge has left out a later version
                record = history.record_at(offset) if offset < position else None
                if record in ("unreadable", "unwritten"):
                    present.add(listed[place])
                    if not self._rows.get(listed[place]):
                        self._rows[listed[place]] = f"The row at offset {offset} of {topic}/{partition} cannot be read"
                elif isinstance(record, Record) and row_in(record.headers) and id_of(record) == listed[place]:
                    present.add(listed[place])
                    yield record

    def _tell(self) -> None:
        if not self._rows:
            self._job.left_out = ""
        elif example := next(filter(None, self._rows.values()), None):
            self._job.left_out = (
                f"table {self._job.settings.table!r} lacks {format_count(len(self._rows), 'row')} of its view. "
                f"{example}. Change the table's column or the view's SQL; the bridge then adds such rows by itself"
            )


def _describe(row: Row) -> str:
    key = escaped_text((shown_key(row.record.key) or b"null")[:KEY_BYTES_SHOWN])
    return f"The row {key!r} does not fit: {row.misfit[:REASON_SHOWN]}"
