"""Works out which rows of an SQL table later records remove or replace, by the rule of `formats.row_versions`.

A view or an app gives each row an id in a header. A later record may be a new version of that row, or name ids that it
removes, as when two sessions merge into one. Not every table has a column for the id. So *the list*, the table
`zbroker_row_versions`, has the last record of each id that can be removed. It is written in the same transaction as the
rows, and that record's partition and offset, its *place*, find the stored row. The latest removed ids stay in the list,
since a retry or another partition may yet bring an older version, which must not bring the row back.

For example, offset 4 writes the row A, and offset 9 writes B and removes A. The bridge deletes the row with offset 4,
and the list then has A as not present and B as present, both with offset 9.

For a view's row that does not fit the table (see `left_out`), `is_present` is null. Its entry is never trimmed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.sql.database import create_if_missing, lacks_right
from zbroker.data.bridge.sql.errors import TopicPartitionOffset
from zbroker.data.bridge.sql.rows import Columns, Row, key_text
from zbroker.data.bridge.sql.table import KEYS_AT_ONCE, VERSIONS_NAME, Table
from zbroker.formats.row_versions import IMPLIED, is_newer, is_removable, kind_in, replaced_in, row_in

VERSIONS = sa.Table(
    VERSIONS_NAME,
    sa.MetaData(),
    *(sa.Column(name, sa.Text, primary_key=True) for name in ("table_name", "topic", "row_id")),
    *(sa.Column(name, sa.BigInteger) for name in ("_partition", "_offset", "_arrival", "_timestamp")),
    sa.Column("_key", sa.Text),
    sa.Column("is_present", sa.Boolean),
)

REMOVED_MAX = 100_000
"""How many removed ids the list keeps for a table. It is trimmed whenever a tenth as many have been added."""

RowId = tuple[str, str]
"""A topic, and the id of a row."""
Changes = dict[RowId, bool]


class Version(NamedTuple):
    """The last record that has written or removed a row."""

    partition: int
    offset: int
    arrival: int | None
    timestamp: int
    key: str | None
    is_present: bool | None

    def record(self, topic: str) -> Record:
        """Returns the record, as far as a table's own columns show it."""
        key = None if self.key is None else self.key.encode()
        return Record(topic, self.partition, self.offset, self.timestamp, key, None, ())


class Plan(NamedTuple):
    """What a transaction does.

    Attributes:
        rows: the rows to write.
        removed: the rows to delete, each with its version in the list.
        versions: the list's new entries.
        updated: those of the rows to write that update a row from `.to_table()`, each with the earlier record.
    """

    rows: list[Row]
    removed: dict[RowId, Version | None]
    versions: dict[RowId, Version]
    updated: list[tuple[Row, Record]]

    def removed_by_id(self, names: Sequence[str]) -> list[Row]:
        """Returns the values that find the removed rows, given the columns for the id and for any topic."""
        return [
            Row(self.versions[topic, row].record(topic), dict(zip(names, (row, topic), strict=False)), {})
            for topic, row in self.removed
        ]

    def earlier_updates(self, columns: Columns) -> list[Row]:
        """Returns the values that find the replaced rows whose ids are implied, and so may be in no column."""
        removed = {row_id: stored for row_id, stored in self.removed.items() if row_id[1].startswith(IMPLIED)}
        updated = [earlier for row, earlier in self.updated if id_of(row.record)[1].startswith(IMPLIED)]
        return [*self._replace(removed=removed).removed_by_place(columns), *map(columns.place, updated)]

    def removed_by_place(self, columns: Columns) -> list[Row]:
        """Returns the values that find the removed rows, unless other records have updated those rows."""
        return [
            columns.place(stored.record(topic))
            for (topic, row), stored in self.removed.items()
            if stored and stored.is_present and stored != self.versions[topic, row]  # equal if the table is refilled
        ]


def plan(rows: Sequence[Row], changes: Sequence[Changes], stored: Mapping[RowId, Version], *, is_retry: bool) -> Plan:
    """Returns what some rows change, given the `_changes` of each row."""
    found = Plan([], {}, {}, [])
    writers: dict[RowId, int | None] = {}
    for index, row in enumerate(rows):
        record = row.record
        for row_id, is_present in changes[index].items():
            known = found.versions.get(row_id) or stored.get(row_id)
            if known is not None and _is_older(record, known, is_retry=is_retry):
                continue
            place = record.partition, record.offset, record.arrival
            presence = None if row.misfit and row_id == id_of(record) else is_present
            found.versions[row_id] = Version(*place, record.timestamp, key_text(record.key), presence)
            writers[row_id] = index if is_present else None
            if not is_present:
                found.removed[row_id] = stored.get(row_id)
    written = set(writers.values())
    found.rows.extend(row for index, row in enumerate(rows) if index in written or not changes[index])
    for row_id, writer in writers.items():
        earlier = stored.get(row_id)
        if writer is not None and earlier and earlier.is_present and kind_in(rows[writer].record.headers):
            found.updated.append((rows[writer], earlier.record(row_id[0])))
    return found


def id_of(record: Record) -> RowId:
    """Returns the id of a record's row, as the list has it."""
    return record.topic, str(key_text(row_in(record.headers)))


def _is_older(record: Record, known: Version, *, is_retry: bool) -> bool:
    if known.partition == record.partition and not is_retry:
        return False  # offsets begin again when a table is refilled, or a topic is recreated
    return not is_newer(record, known.partition, known.offset, known.arrival)


def _changes(record: Record) -> Changes:
    """Returns the removable rows that a record changes, and whether each is present afterwards."""
    if not is_removable(record.headers):
        return {}
    changes = {row_in(record.headers): True}
    changes.update(dict.fromkeys(replaced_in(record.headers), False))
    return {(record.topic, str(key_text(row))): is_present for row, is_present in changes.items()}


class Removals:
    """The list of one table. The caller owns the transactions.

    Attributes:
        is_stored: whether the bridge may use the list. None before `prepare`.
    """

    def __init__(self, job: BridgeRun, table: Table, *, is_retry: bool) -> None:
        self.is_stored: bool | None = None
        self._job = job
        self._table = table
        self._is_retry = is_retry
        self._untrimmed = REMOVED_MAX
        """How many removed ids were added since the list was trimmed. An earlier process may have added any number."""

    def prepare(self, connection: sa.Connection) -> bool:
        """Creates the list, and returns whether the bridge may use it."""
        try:
            with connection.begin_nested():
                create_if_missing(VERSIONS, connection)
                nothing = VERSIONS.select().where(sa.false())
                connection.execute(VERSIONS.insert().from_select(VERSIONS.c.keys(), nothing))
                connection.execute(VERSIONS.delete().where(sa.false()))
        except exc.DBAPIError as error:
            if not lacks_right(error):
                raise
            create = sa.schema.CreateTable(VERSIONS, if_not_exists=True).compile(connection)
            self._job.warn_seldom(
                VERSIONS.name,
                f"table {self._table.name!r} may keep outdated totals, and sessions that a longer session has "
                f"replaced; run `{' '.join(str(create).split())}`, grant the bridge's user SELECT, INSERT and DELETE "
                "on it, and restart the bridge",
            )
            return False
        return True

    def note(self, connection: sa.Connection, rows: list[Row]) -> Plan:
        """Enters some rows into the list, and returns what they change in the table."""
        if self.is_stored is None:
            return Plan(rows, {}, {}, [])
        changes = [_changes(row.record) for row in rows]
        if not self.is_stored:
            return plan(rows, changes, {}, is_retry=self._is_retry)
        stored = self._take(connection, sorted(set().union(*changes)))
        found = plan(rows, changes, stored, is_retry=self._is_retry)
        self._insert(connection, stored | found.versions)
        self._untrimmed += sum(earlier is None or earlier.is_present is not False for earlier in found.removed.values())
        if self._untrimmed > REMOVED_MAX // 10:
            self._trim(connection)
        return found

    def enter(self, connection: sa.Connection, topic: str, versions: Mapping[str, Version]) -> None:
        """Lists rows that the table has already, by their ids, unless the list knows of later records."""
        entries = self._take(connection, [(topic, row) for row in sorted(versions)])
        for row, version in versions.items():
            known = entries.get((topic, row))
            if known is None or is_newer(version.record(topic), known.partition, known.offset, known.arrival):
                entries[topic, row] = version
        self._insert(connection, entries)

    def listed(self, connection: sa.Connection, row_ids: Sequence[RowId]) -> set[RowId]:
        """Returns those of some ids that the list has. It needs no `prepare`, and creates no list."""
        return set(self._find(connection, self._conditions(row_ids)))

    def left_out(self, connection: sa.Connection) -> dict[TopicPartitionOffset, RowId]:
        """Returns the rows that did not fit, by their records. It needs no `prepare`, and creates no list."""
        condition = sa.and_(VERSIONS.c.table_name == self._table.full_name, VERSIONS.c.is_present.is_(None))
        return {place: row_id for row_id, place in self._find(connection, [condition]).items()}

    def has_list(self, connection: sa.Connection) -> bool:
        """Returns whether the bridge can read entries of its table in the list. It creates no list."""
        if not sa.inspect(connection).has_table(VERSIONS_NAME):
            return False
        try:
            with connection.begin_nested():
                entry = VERSIONS.select().where(VERSIONS.c.table_name == self._table.full_name).limit(1)
                return connection.execute(entry).first() is not None
        except exc.DBAPIError as error:
            if not lacks_right(error):
                raise
            return False

    def forget_removed(self, connection: sa.Connection, tp: TopicPartition, end: int) -> None:
        """Forgets the ids that records below an offset have removed, since an id may have an erased key."""
        if self.has_list(connection):
            place = {"table_name": self._table.full_name, "topic": tp.topic, "_partition": tp.partition}
            is_removed = sa.and_(sa.not_(VERSIONS.c.is_present), VERSIONS.c["_offset"] < end)
            connection.execute(VERSIONS.delete().filter_by(**place).where(is_removed))

    def _find(
        self, connection: sa.Connection, conditions: Iterable[sa.ColumnElement[bool]]
    ) -> dict[RowId, TopicPartitionOffset]:
        """Returns the records of the entries that meet a condition; none if the bridge cannot read the list."""
        if not (self.is_stored or sa.inspect(connection).has_table(VERSIONS_NAME)):
            return {}
        try:
            with connection.begin_nested():
                entries = [one for where in conditions for one in connection.execute(VERSIONS.select().where(where))]
        except exc.DBAPIError as error:
            if not lacks_right(error):
                raise
            return {}
        return {(topic, row): (topic, partition, offset) for _, topic, row, partition, offset, *_ in entries}

    def _insert(self, connection: sa.Connection, versions: Mapping[RowId, Version]) -> None:
        names = VERSIONS.c.keys()
        table = self._table.full_name
        if entries := [dict(zip(names, (table, *row_id, *one), strict=True)) for row_id, one in versions.items()]:
            connection.execute(VERSIONS.insert(), entries)

    def _trim(self, connection: sa.Connection) -> None:
        """Forgets the oldest removed ids. Each update of an open session removes an id."""
        arrival = sa.func.coalesce(VERSIONS.c["_arrival"], 0)
        is_removed = sa.and_(VERSIONS.c.table_name == self._table.full_name, sa.not_(VERSIONS.c.is_present))
        newest_first = sa.select(arrival).where(is_removed).order_by(arrival.desc())
        oldest_kept = connection.scalar(newest_first.offset(REMOVED_MAX - 1).limit(1))
        if oldest_kept is not None:
            connection.execute(VERSIONS.delete().where(is_removed, arrival < oldest_kept))
        self._untrimmed = 0

    def _take(self, connection: sa.Connection, row_ids: Sequence[RowId]) -> dict[RowId, Version]:
        """Deletes the entries of some rows from the list, and returns them."""
        found = {}
        for condition in self._conditions(row_ids):
            entries = connection.execute(VERSIONS.select().where(condition)).all()
            found.update({(topic, name): Version(*version) for _, topic, name, *version in entries})
            if entries:
                connection.execute(VERSIONS.delete().where(condition))
        return found

    def _conditions(self, row_ids: Sequence[RowId]) -> Iterator[sa.ColumnElement[bool]]:
        """Yields conditions that together find the entries of some rows."""
        for topic in sorted({topic for topic, _ in row_ids}):
            names = [name for of_topic, name in row_ids if of_topic == topic]
            of_source = sa.and_(VERSIONS.c.table_name == self._table.full_name, VERSIONS.c.topic == topic)
            for at in range(0, len(names), KEYS_AT_ONCE):
                yield sa.and_(of_source, VERSIONS.c.row_id.in_(names[at : at + KEYS_AT_ONCE]))
