"""Lets the rows that an app writes with `.to_table()` replace the updates that it wrote earlier without row ids.

A record from `.to_table()` has a *row id* in a header, and replaces the earlier version of that row in the SQL table.
Here it is called a table record. The same topic may have earlier records of the same key without an id, and each of
these *updates* has become a row of its own. They would stay beside the new row for ever, and sums would count them too.
So they get the id that their key, or their key and window, implies; `formats.row_versions` has the rule.

A record that is yet to be written gets its id on the way (`identified`). A row that was written before gets its id in
the list of `removals` (`adopt`), through which a later record finds that row in any SQL table. Rows without an entry
there are *unlisted*.

For example, the table has three rows for the key `oven`, with the totals 1, 2 and 3. A table record with the total 4
arrives. The bridge deletes the first two rows and lists the third, which the new record then replaces. With `--upsert`,
it deletes none.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import sqlalchemy as sa

from zbroker.base.text import format_count
from zbroker.client.admin.admin import Admin
from zbroker.client.admin.last_records import last_records
from zbroker.client.records import Record
from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.sql.database import Database
from zbroker.data.bridge.sql.positions import Positions
from zbroker.data.bridge.sql.removals import Removals, Version
from zbroker.data.bridge.sql.rows import Columns, Row, key_text
from zbroker.data.bridge.sql.table import Table
from zbroker.formats.row_versions import (
    KEYS,
    REPLACE_UPDATES,
    WINDOWS,
    TableKeys,
    as_row,
    implied_row,
    is_plain,
    key_row,
    kind_in,
    may_change_table,
)

ADOPTED_AT_ONCE = 5000
"""How many keys share a scan of the table."""


class EarlierUpdates:
    """Finds the records and the stored rows without an id that a table's records replace."""

    def __init__(
        self, job: BridgeRun, admin: Admin, database: Database, table: Table, positions: Positions, removals: Removals
    ) -> None:
        self._job = job
        self._admin = admin
        self._database = database
        self._table = table
        self._positions = positions
        self._removals = removals
        self._with_topic = is_pattern(job.settings.source.address)
        self._at_hand = TableKeys()
        self._at_end: dict[str, TableKeys] = {}
        self._unlisted: dict[str, set[str]] = {}
        """The keys that have stored rows without an id, for each topic that has had a table record."""

    @property
    def has_tables(self) -> bool:
        """Whether `identified` may change one of the records that `learn` has seen last."""
        return bool(self._at_hand) or any(self._at_end.values())

    def forget(self) -> None:
        """Forgets all topics, which may have been created again."""
        self._at_end.clear()
        self._unlisted.clear()

    def learn(self, records: Sequence[Record]) -> None:
        """Finds out which of the records' keys belong to tables."""
        self._at_hand = TableKeys([*records, *self._withdrawals(records)])
        # A table's own primary key would refuse the updates before the records that replace them are read.
        for topic in sorted({one.topic for one in records if one.topic not in self._at_end and is_plain(one)}):
            keys = TableKeys()
            for record in last_records(self._admin, topic, may_change_table):
                keys.add([record])
            self._at_end[topic] = keys

    def _withdrawals(self, records: Sequence[Record]) -> list[Record]:
        """Returns the plain tombstones for keys whose one row the bridge has written, as records of their table."""
        if self._job.settings.upsert_key:
            return []
        tombstones = [(one, key_row(one.key)) for one in records if one.value is None and is_plain(one)]
        if not tombstones:
            return []
        with self._database.transaction() as connection:
            listed = self._removals.listed(connection, [(one.topic, row.decode()) for one, row in tombstones])
        return [as_row(one, row, [row], KEYS) for one, row in tombstones if (one.topic, row.decode()) in listed]

    def identified(self, record: Record) -> Record:
        """Returns a record of a table with all headers of a row, and any other record unchanged."""
        if self._job.settings.upsert_key and record.value is None and is_plain(record):
            return record  # it deletes all rows of its key
        key = str(key_text(record.key)).encode()  # stored rows have their keys as text
        found = self._at_hand.identified(record, key)
        if found is record and record.topic in self._at_end:
            return self._at_end[record.topic].identified(record, key)
        return found

    def adopt(self, rows: Sequence[Row], columns: Columns) -> None:
        """Prepares the stored updates of those keys for which table records are about to be written."""
        if not self._removals.is_stored:
            return
        tables: dict[tuple[str, bytes], dict[str, Record]] = {}
        others = []
        for record in (row.record for row in rows if row.record.key is not None):
            if (kind := kind_in(record.headers)) and kind in REPLACE_UPDATES:
                tables.setdefault((record.topic, kind), {})[str(key_text(record.key))] = record
            elif kind is None:
                others.append(record)
        for (topic, kind), records in tables.items():
            if self._table.exists and columns.shows_places(with_time=kind == WINDOWS):
                self._adopt_keys(topic, kind, records)
        for record in others:
            if record.topic in self._unlisted:
                self._unlisted[record.topic].add(str(key_text(record.key)))

    def _adopt_keys(self, topic: str, kind: bytes, records: Mapping[str, Record]) -> None:
        if not self._with_topic and self._positions.has_other_topic(topic):
            return  # nothing says which rows are this topic's
        if topic not in self._unlisted:
            with self._database.transaction() as connection:
                self._unlisted[topic] = self._table.unlisted_keys(connection, topic, with_topic=self._with_topic)
        keys = sorted(self._unlisted[topic].intersection(records))
        for at in range(0, len(keys), ADOPTED_AT_ONCE):
            part = {key: records[key] for key in keys[at : at + ADOPTED_AT_ONCE]}
            with self._database.transaction() as connection:
                deleted = self._keep_newest(connection, topic, kind, part)
            self._unlisted[topic].difference_update(part)
            if deleted:
                self._job.say(
                    f"deleted {format_count(deleted, 'earlier update')} from table {self._table.name!r}, because "
                    f"{topic} now has rows from .to_table() for {format_count(len(part), 'key')} with such updates"
                )

    def _keep_newest(self, connection: sa.Connection, topic: str, kind: bytes, records: Mapping[str, Record]) -> int:
        """Lists the newest stored update of each key or window, deletes the older updates, and returns their number.

        With `--upsert`, no stored row replaces another, so a row is listed only if its key or window has no other row.
        """
        stored = self._table.last_unlisted(
            connection, topic, list(records), with_topic=self._with_topic, by_time=kind == WINDOWS
        )
        # A retried record is older than the stored rows, and must not replace them.
        keys = records.keys() - {one.key.decode() for one, _ in stored if _follows(one, records.get(one.key.decode()))}
        stored = [(one, count) for one, count in stored if one.key.decode() in keys]
        newest: dict[str, Version] = {}
        counts: Counter[str] = Counter()
        ends: dict[int, int] = {}
        for record, count in sorted(stored, key=lambda pair: (pair[0].timestamp, pair[0].partition)):
            row = implied_row(record.key, record.timestamp, kind).decode()
            newest[row] = Version(record.partition, record.offset, None, record.timestamp, key_text(record.key), True)
            counts[row] += count
            ends[record.partition] = max(ends.get(record.partition, 0), record.offset + 1)
        if self._job.settings.upsert_key or not newest:
            self._removals.enter(connection, topic, {row: one for row, one in newest.items() if counts[row] == 1})
            return 0
        self._removals.enter(connection, topic, newest)
        return self._table.delete_unlisted(connection, topic, sorted(keys), ends, with_topic=self._with_topic)


def _follows(stored: Record, record: Record | None) -> bool:
    return record is not None and stored.partition == record.partition and stored.offset > record.offset
