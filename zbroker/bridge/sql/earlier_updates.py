"""Applies the rule for records without a row id to a topic that has become a table; see `formats.row_versions`.

A record that is yet to be written gets its id on the way. A row that was written before gets its id in the list of
`removals`, through which a later record finds that row in any table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import sqlalchemy as sa

from zbroker import Admin, Record
from zbroker.bridge.endpoint import BridgeRun
from zbroker.bridge.sql.positions import Positions
from zbroker.bridge.sql.removals import Removals, Version
from zbroker.bridge.sql.rows import Columns, key_text
from zbroker.bridge.sql.table import Table
from zbroker.client.admin.last_records import last_records
from zbroker.client.topic_patterns import is_pattern
from zbroker.formats.row_versions import REPLACE_UPDATES, WINDOWS, implied_row, in_table, row_in, table_kinds


class EarlierUpdates:
    """Knows which of a bridge's topics are tables. The caller owns the transactions.

    Attributes:
        kinds: the kind of each table, by topic.
        adopted: the topics for which `adopt` has been committed.
    """

    def __init__(self, job: BridgeRun, admin: Admin, table: Table, positions: Positions, removals: Removals) -> None:
        self.kinds: dict[str, bytes] = {}
        self.adopted: set[str] = set()
        self._job = job
        self._admin = admin
        self._table = table
        self._positions = positions
        self._removals = removals
        self._seen: set[str] = set()

    def forget(self) -> None:
        """Forgets all topics, which may have been created again."""
        self.kinds.clear()
        self.adopted.clear()
        self._seen.clear()

    def learn(self, records: Sequence[Record]) -> None:
        """Finds out which of the records' topics are tables. Only its end may show that a topic has become a table."""
        self.kinds |= table_kinds(records)
        for topic in sorted({record.topic for record in records} - self._seen - self.kinds.keys()):
            self.kinds |= table_kinds(last_records(self._admin, topic))
            self._seen.add(topic)

    def identified(self, record: Record) -> Record:
        """Returns a record of a table with all headers of a row, and any other record unchanged."""
        kind = self.kinds.get(record.topic)
        deletes_key = self._job.settings.upsert_key and record.value is None and row_in(record.headers) is None
        if kind is None or deletes_key:
            return record
        return in_table(record, kind, str(key_text(record.key)).encode())  # stored rows have their keys as text

    def adopt(self, connection: sa.Connection, topic: str, columns: Columns) -> None:
        """Lists the newest stored update of each key or window, and deletes the older updates.

        With `--upsert`, no stored row replaces another, so a row is listed only if its key or window has no other row.
        """
        kind = self.kinds[topic]
        if kind not in REPLACE_UPDATES:
            return
        if not (self._table.exists and self._removals.is_stored and columns.shows_places(with_time=kind == WINDOWS)):
            return
        with_topic = is_pattern(self._job.settings.source.address)
        if not with_topic and self._positions.has_other_topic(topic):
            return  # nothing says which rows are this topic's
        stored = self._table.last_unlisted(connection, topic, with_topic=with_topic, by_time=kind == WINDOWS)
        newest: dict[str, Version] = {}
        counts: Counter[str] = Counter()
        ends: dict[int, int] = {}
        for record, count in sorted(stored, key=lambda pair: (pair[0].timestamp, pair[0].partition)):
            row = implied_row(record.key, record.timestamp, kind).decode()
            newest[row] = Version(record.partition, record.offset, None, record.timestamp, key_text(record.key), True)
            counts[row] += count
            ends[record.partition] = max(ends.get(record.partition, 0), record.offset + 1)
        if self._job.settings.upsert_key:
            self._removals.enter(connection, topic, {row: one for row, one in newest.items() if counts[row] == 1})
        elif newest:
            self._removals.enter(connection, topic, newest)
            self._table.delete_unlisted(connection, topic, ends, with_topic=with_topic)
