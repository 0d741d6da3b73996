"""Finds, creates and widens the table of the sink `sql:`, and inserts, updates and deletes its rows.

Columns such as `_partition` and `_offset` show from which record a stored row has come. An upsert uses them to find the
row's `Age`, so that an older record from another partition does not replace a newer row.

The statements are written here, since SQLAlchemy's compiler looks for its placeholders even in the names of columns.

An `Age` describes the stored row, as seen from the new record. Within one partition, records come in order, so the
stored row is `OLDER` and is replaced. If the key has moved to another partition, the timestamps decide: a stored row of
10:05 is `NEWER` than a record of 09:00, and stays. If they do not decide, the age is `UNKNOWN`, and the row is replaced
unless `Ages` knows better.

A result of an app or a view has a row id, by which a later version replaces it. The id is stored in the column `ROW`,
or in the *list of versions*, the bridge's own table `VERSIONS_NAME`. A row is *unlisted* if it has an id in neither.
"""

from __future__ import annotations

import contextlib
import itertools
import secrets
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy import exc

from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeError
from zbroker.data.bridge.outbound.newest import Age, Ages, older_and_newer_times
from zbroker.data.bridge.sql.database import Refused
from zbroker.data.bridge.sql.layout import Layout, read_layout
from zbroker.data.bridge.sql.positions import POSITIONS
from zbroker.data.bridge.sql.replica_identity import give_identity
from zbroker.data.bridge.sql.rows import EPOCH, KEY, OFFSET, PARTITION, ROW, TIMESTAMP, TOPIC, Column, Kind, Row, fold

TYPES: dict[Kind, sa.types.TypeEngine[Any]] = {
    "boolean": sa.Boolean(),
    "integer": sa.BigInteger(),
    # Elsewhere, NUMERIC without a scale drops fractions.
    "number": sa.Double().with_variant(sa.Numeric(), "postgresql", "sqlite"),
    "float": sa.Double(),
    "text": sa.Text(),
    "time": sa.DateTime(timezone=True),
}
FILLED_NAME = "zbroker_columns"
"""The bridge's own table with the columns that it has filled, which an update resets if its record lacks them."""
ADDED_NAME = "zbroker_added_columns"
"""The bridge's own table that says which record key has added which column; see `shares`."""
VERSIONS_NAME = "zbroker_row_versions"
TIME_INDEX = "zbroker_times"
"""Begins the name of the time index of a table that a bridge creates, by which such a table is recognised.

Up to 0.9.5 the name lacked the `s`. So the full name also marks a table that may get the column `ROW`.
"""
KEYS_AT_ONCE = 100
"""The keys in one statement. More would save round trips, but databases limit a statement's parameters and depth."""
COPY_ROWS_MIN = 50
"""Fewer rows are not worth the further round trip of a COPY."""
_PLACEHOLDERS = {"qmark": "?", "format": "%s", "pyformat": "%s", "numeric_dollar": "${}"}


class Table:
    """One table. The caller owns the transactions.

    Attributes:
        name: `NAME` or `SCHEMA.NAME`; as the database has it, once the table is found.
        exists: whether the table is there. After a change that was rolled back, it and `columns` are wrong until the
            next `read`.
    """

    def __init__(self, name: str, dialect: sa.Dialect, ages: Ages) -> None:
        _check_name(name, dialect)
        self.name = name
        self.exists = False
        self._layout = Layout()
        self._written_name = name
        self._dialect = dialect
        self._is_found = False
        self.ages = ages

    @property
    def columns(self) -> dict[str, Column]:
        return self._layout.columns

    @property
    def has_row_ids(self) -> bool:
        """Whether the table has the column `ROW`."""
        return ROW in map(fold, self.columns)

    @property
    def full_name(self) -> str:
        """`SCHEMA.NAME`, the same however the user has written the name."""
        schema, name = _split(self.name)
        full = f"{schema or self._dialect.default_schema_name}.{name}"
        return fold(full) if self._dialect.name == "sqlite" else full

    # Reading ---

    def find(self, connection: sa.Connection) -> bool:
        """Returns whether the table exists, under its exact name or else as the database folds that name."""
        inspector = sa.inspect(connection)
        schema, name = _split(self.name if self._is_found else self._written_name)
        names = [name]
        if self._dialect.name == "postgresql" and not self._is_found:
            names.append(fold(name))
            if schema is not None and not inspector.has_schema(schema):
                schema = fold(schema)
        found = next((one for one in names if inspector.has_table(one, schema)), None)
        self.name = ".".join(filter(None, (schema, found or name)))
        self._is_found |= found is not None
        return found is not None

    def read(self, connection: sa.Connection, *, for_updates: bool) -> None:
        """Reads the columns."""
        self._layout = Layout()
        self.exists = self.find(connection)
        if self.exists:
            schema, name = _split(self.name)
            self._layout = read_layout(connection, name, schema, for_updates=for_updates)

    def used_columns(self, connection: sa.Connection) -> list[str]:
        """Returns the columns that an update can reset, and that hold a value in a row that a bridge has written."""
        names = list(self._layout.defaults)
        if not names or OFFSET not in map(fold, self.columns):
            return []
        counts = ", ".join(f"count({self._quote(name)})" for name in names)
        found = connection.exec_driver_sql(f"SELECT {counts} FROM {self._sql_name} WHERE {OFFSET} IS NOT NULL").one()
        return list(itertools.compress(names, found))

    def may_get_rows(self, connection: sa.Connection) -> bool:
        """Returns whether a bridge has created the table to keep only the newest version of a window's result."""
        return self._has_index(connection, TIME_INDEX)

    def is_own(self, connection: sa.Connection) -> bool:
        """Returns whether a bridge of any version has created the table, or will create it."""
        return not self.exists or self.is_marked(connection)

    def is_marked(self, connection: sa.Connection) -> bool:
        """Returns whether the table, which must exist, has the index by which a bridge marks its own tables."""
        return self._has_index(connection, TIME_INDEX.removesuffix("s"))

    def _has_index(self, connection: sa.Connection, prefix: str) -> bool:
        schema, name = _split(self.name)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", exc.SAWarning)  # about indexes that only the database knows
            indexes = sa.inspect(connection).get_indexes(name, schema)
        return any(str(index["name"]).startswith(prefix) for index in indexes)

    def primary_key(self, connection: sa.Connection) -> list[str]:
        """Returns the columns of the primary key; none if the bridge could not update a row by them."""
        if not (self.exists and self._layout.may_update):
            return []
        schema, name = _split(self.name)
        return sa.inspect(connection).get_pk_constraint(name, schema)["constrained_columns"]

    def has_each(self, connection: sa.Connection, rows: Sequence[Row], key: Sequence[str]) -> list[bool]:
        """Returns for each row whether a stored row has the same values in the columns `key`."""
        return [age is not None for age in self._stored_ages(connection, rows, key, ())]

    # Rows without an id, neither in the column `ROW` nor in the list of versions ---

    def unlisted_keys(self, connection: sa.Connection, topic: str, *, with_topic: bool) -> set[str]:
        """Returns the keys of a topic's rows that have no id, neither in a column nor in the list of versions."""
        rows, parameters = self._unlisted(topic, (), with_topic=with_topic)
        return set(connection.exec_driver_sql(f"SELECT DISTINCT {KEY} {rows}", parameters).scalars())

    def last_unlisted(
        self, connection: sa.Connection, topic: str, keys: Sequence[str], *, with_topic: bool, by_time: bool
    ) -> list[tuple[Record, int]]:
        """Returns the last such row of each key in each partition, or of each key and time, and the number of rows."""
        rows, parameters = self._unlisted(topic, keys, with_topic=with_topic)
        group = f"PARTITION BY {PARTITION}, {KEY}" + (f", {TIMESTAMP}" if by_time else "")
        place = f"{PARTITION}, {OFFSET}, {TIMESTAMP}, {KEY}"
        grouped = f"SELECT {place}, count(*) OVER ({group}) AS total, max({OFFSET}) OVER ({group}) AS newest {rows}"
        query = f"SELECT {place}, total FROM ({grouped}) AS grouped WHERE {OFFSET} = newest"
        return [
            (Record(topic, int(partition), int(offset), _milliseconds(time), key.encode(), None, ()), total)
            for partition, offset, time, key, total in connection.exec_driver_sql(query, parameters)
        ]

    def delete_unlisted(
        self, connection: sa.Connection, topic: str, keys: Sequence[str], ends: Mapping[int, int], *, with_topic: bool
    ) -> int:
        """Deletes such rows before each partition's end, and returns their number. Other bridges may add later rows."""
        rows, parameters = self._unlisted(topic, keys, with_topic=with_topic)
        cases = " ".join(f"WHEN {partition} THEN {end}" for partition, end in ends.items())
        statement = f"DELETE {rows} AND {OFFSET} < CASE {PARTITION} {cases} END"
        return connection.exec_driver_sql(statement, parameters).rowcount

    def _unlisted(self, topic: str, keys: Sequence[str], *, with_topic: bool) -> tuple[str, tuple[str, ...]]:
        """Returns the FROM and WHERE clauses for such rows of some keys, or else of all keys, and their parameters."""
        marks = self._placeholders()
        place = f"{PARTITION}, {OFFSET}, {KEY}"
        rows = f"FROM {self._sql_name} WHERE {KEY} IS NOT NULL"
        if self.has_row_ids:
            rows += f" AND {ROW} IS NULL"
        of_keys = f"{rows} AND {KEY} IN ({', '.join(next(marks) for _ in keys)})" if keys else rows
        listed = f"FROM {VERSIONS_NAME} WHERE is_present AND table_name = {next(marks)} AND topic = {next(marks)}"
        # The list has no index on places, so SQLite would scan it for each row in a NOT EXISTS.
        unlisted = f"{rows} AND ({place}) IN (SELECT {place} {of_keys} EXCEPT SELECT {place} {listed})"
        if with_topic:
            return f"{unlisted} AND {TOPIC} = {next(marks)}", (*keys, self.full_name, topic, topic)
        return unlisted, (*keys, self.full_name, topic)

    # Changing ---

    def delete_from(self, connection: sa.Connection, tp: TopicPartition, offset: int, *, with_topic: bool) -> int:
        """Deletes the rows of a partition's records from an offset on, and returns their number."""
        place = f"CAST({PARTITION} AS BIGINT) = {tp.partition} AND CAST({OFFSET} AS BIGINT) >= {offset}"
        statement = f"DELETE FROM {self._sql_name} WHERE {place}"
        if not with_topic:
            return connection.exec_driver_sql(statement).rowcount
        statement += f" AND {TOPIC} = {next(self._placeholders())}"
        return connection.exec_driver_sql(statement, (tp.topic,)).rowcount

    def create(self, connection: sa.Connection, columns: Mapping[str, Column], key: Sequence[str], time: str) -> None:
        """Creates the table, with a primary key if `key` names columns, and with an index on the column `time`."""
        parts = self._definitions(columns)
        if key:
            parts.append(f"PRIMARY KEY ({self._list(key)})")
        connection.exec_driver_sql(f"CREATE TABLE {self._sql_name} ({', '.join(parts)})")
        connection.exec_driver_sql(self._index_statement(TIME_INDEX, time))
        schema, name = _split(self.name)
        give_identity(connection, name, schema)
        self.exists = True
        self._layout = Layout(dict(columns))

    def give_identity_if_own(self, connection: sa.Connection) -> None:
        """Gives the table a replica identity if a bridge of any version has created it."""
        if self.is_marked(connection):
            schema, name = _split(self.name)
            give_identity(connection, name, schema)

    def index_rows(self, connection: sa.Connection) -> None:
        """Creates the index by which a window's result finds its earlier version."""
        connection.exec_driver_sql(self._index_statement(ROW, ROW))

    def statements_for_rows(self) -> list[str]:
        """Returns the SQL with which a table's owner can add the column `ROW` and its index."""
        return [f"ALTER TABLE {self._sql_name} ADD COLUMN {ROW} TEXT", self._index_statement(ROW, ROW)]

    def _index_statement(self, prefix: str, column: str) -> str:
        # A renamed table keeps its index, so the table's name would not make the index's name unique.
        index = self._quote(f"{prefix}_{secrets.token_hex(4)}")
        table = self._sql_name
        schema, name = _split(self.name)
        if self._dialect.name == "sqlite" and schema is not None:
            index = f"{self._quote(schema)}.{index}"
            table = self._quote(name)
        return f"CREATE INDEX {index} ON {table} ({self._quote(column)})"

    def add_columns(self, connection: sa.Connection, columns: Mapping[str, Column]) -> None:
        """Adds columns. One that the table has already becomes text, which only PostgreSQL needs."""
        new = {name: column for name, column in columns.items() if name not in self.columns}
        additions = [f"ADD COLUMN {definition}" for definition in self._definitions(new)]
        additions += [f"ALTER COLUMN {self._quote(name)} TYPE TEXT" for name in columns if name not in new]
        if additions and self._dialect.name == "postgresql":  # one round trip, while readers wait
            additions = [", ".join(additions)]
        for addition in additions:
            connection.exec_driver_sql(f"ALTER TABLE {self._sql_name} {addition}")
        self._layout.columns = {**self.columns, **columns}

    def _definitions(self, columns: Mapping[str, Column]) -> list[str]:
        return [f"{self._quote(name)} {TYPES[one.kind].compile(self._dialect)}" for name, one in columns.items()]

    # Writing ---

    def insert(self, connection: sa.Connection, rows: Sequence[Row]) -> None:
        """Adds rows. A column that a row lacks gets its default."""
        for names, alike in self._by_columns(rows):
            target = f"{self._sql_name} ({self._list(names)})"
            if len(alike) >= COPY_ROWS_MIN and self._layout.may_copy(names):
                connection.exec_driver_sql(f"COPY {target} FROM STDIN", [tuple(row.values.values()) for row in alike])
            else:
                marks = ", ".join(itertools.islice(self._placeholders(), len(names)))
                connection.exec_driver_sql(f"INSERT INTO {target} VALUES ({marks})", self._parameters(alike, names))

    def upsert(
        self,
        connection: sa.Connection,
        rows: Sequence[Row],
        key: Sequence[str],
        tombstone_key: Sequence[str],
        filled: Collection[str],
        age_columns: Sequence[str],
    ) -> dict[Age, Row]:
        """Updates the rows with the same `key` in place, and adds the others. It needs no unique index.

        Returns an example row for each age but `OLDER` that a stored value had; see `outbound.newest`.

        Args:
            tombstone_key: the columns by which a tombstone finds the rows that it deletes.
            filled: the columns that get their default if a row lacks them.
            age_columns: the columns of the timestamp, the partition and any topic, which show whether a row is newer.
        """
        conflicts: dict[Age, Row] = {}
        places = {id(row): at for at, row in enumerate(rows)}
        self.ages.begin_batch()

        def stored_ages(asked: Sequence[Row], names: Sequence[str]) -> list[Age | None]:
            ages = self._stored_ages(connection, asked, names, age_columns)
            if set(key) == set(tombstone_key):  # a row is one key, which has a present partition
                for at in (at for at, age in enumerate(ages) if age is Age.UNKNOWN):
                    ages[at] = self.ages.of(
                        self._stored_record(connection, asked[at], names, age_columns), asked[at].record
                    )
            return ages

        def replacing(candidates: Sequence[Row], ages: Sequence[Age | None]) -> list[Row]:
            for age in {Age.UNKNOWN, Age.NEWER}.intersection(ages):
                conflicts.setdefault(age, candidates[ages.index(age)])
            return [row for row, age in zip(candidates, ages, strict=True) if age in (Age.OLDER, Age.UNKNOWN)]

        for _, of_partition in itertools.groupby(rows, lambda row: (row.record.topic, row.record.partition)):
            ordered = list(of_partition)
            tombstone_ages = [self.ages.of_tombstone(_key_of(row, tombstone_key), row.record) for row in ordered]
            ordered = replacing(ordered, tombstone_ages)
            if set(tombstone_key) <= set(key):  # else an update can change which tombstone deletes a row
                ordered = self._for_triggers(_tombstones_first(ordered, tombstone_key), places)
            for are_tombstones, run in itertools.groupby(ordered, _is_tombstone):
                if are_tombstones:
                    tombstones = list(run)
                    ages = stored_ages(tombstones, tombstone_key)
                    self._delete(connection, replacing(tombstones, ages), tombstone_key, age_columns)
                    continue
                latest = self._for_triggers(list({_key_of(row, key): row for row in run}.values()), places)
                ages = stored_ages(latest, key)
                new = [row for row, age in zip(latest, ages, strict=True) if age is None]
                self._write(connection, self._for_triggers([*replacing(latest, ages), *new], places), new, key, filled)
        return conflicts

    def _write(
        self, connection: sa.Connection, rows: list[Row], new: list[Row], key: Sequence[str], filled: Collection[str]
    ) -> None:
        """Inserts those of some rows that are `new`, and updates the other rows."""
        new_ids = set(map(id, new))
        for are_new, run in itertools.groupby(rows, lambda row: id(row) in new_ids):
            if are_new:
                self.insert(connection, list(run))
            else:
                self._update(connection, list(run), key, filled)

    def _for_triggers(self, rows: list[Row], places: Mapping[int, int]) -> list[Row]:
        """Returns rows in the order of their records if a trigger sees them. `places` has that order by `id`."""
        return sorted(rows, key=lambda row: places[id(row)]) if self._layout.has_triggers else rows

    def delete_matching(self, connection: sa.Connection, rows: Sequence[Row]) -> None:
        """Deletes the stored rows that have all values of one of some rows."""
        for names, alike in self._by_columns(rows):
            for at in range(0, len(alike), KEYS_AT_ONCE):
                self._delete_together(connection, names, self._parameters(alike[at : at + KEYS_AT_ONCE], names))
            if self._layout.has_policies and set(self._stored_ages(connection, alike, names, ())) - {None}:
                raise Refused("a row-level security policy keeps the bridge from deleting its row")

    def _delete_together(self, connection: sa.Connection, names: Sequence[str], rows: list[tuple[Any, ...]]) -> None:
        """Deletes rows in one scan, since a table may lack an index, and all rows of a window have one timestamp."""
        marks = self._placeholders()
        lists = [f"{self._sql_name}.{self._quote(name)} IN ({', '.join(next(marks) for _ in rows)})" for name in names]
        is_one = " OR ".join(self._match(names, marks) for _ in rows)
        # The CASE keeps the database from making a scan for each row after all.
        condition = f"{' AND '.join(lists)} AND CASE WHEN {is_one} THEN 1 END = 1"
        parameters = tuple(itertools.chain(*zip(*rows, strict=True), *rows))
        connection.exec_driver_sql(f"DELETE FROM {self._sql_name} WHERE {condition}", parameters)

    def give_ids(self, connection: sa.Connection, rows: Sequence[Row], key: Sequence[str], column: str) -> None:
        """Writes the ids of some rows into the stored rows that have the same `key`, and no id in `column`."""
        marks = self._placeholders()
        change = f"UPDATE {self._sql_name} SET {self._quote(column)} = {next(marks)}"
        statement = f"{change} WHERE {self._match(key, marks)} AND {self._quote(column)} IS NULL"
        connection.exec_driver_sql(statement, self._parameters(rows, [column, *key]))

    def has_later(self, connection: sa.Connection, row: Row, key: Sequence[str], offset: str) -> bool:
        """Returns whether a stored row with a row's `key` has a higher value in the column `offset`."""
        marks = self._placeholders()
        condition = f"{self._match(key, marks)} AND {self._quote(offset)} > {next(marks)}"
        query = f"SELECT 1 FROM {self._sql_name} WHERE {condition}"
        return connection.exec_driver_sql(query, self._parameters([row], [*key, offset])[0]).first() is not None

    def _delete(
        self, connection: sa.Connection, rows: Sequence[Row], key: Sequence[str], age_columns: Sequence[str]
    ) -> None:
        """Deletes the rows of tombstones, except newer rows."""
        if not rows:
            return
        marks = self._placeholders()
        condition = f"{self._age(age_columns, marks, by_time=True)} < {Age.NEWER} AND {self._match(key, marks)}"
        statement = f"DELETE FROM {self._sql_name} WHERE {condition}"
        connection.exec_driver_sql(statement, self._age_parameters(rows, age_columns, key, by_time=True))
        if self._layout.has_policies and set(self._stored_ages(connection, rows, key, age_columns)) - {Age.NEWER, None}:
            raise Refused("a row-level security policy keeps the bridge from deleting its row")

    def _stored_ages(
        self, connection: sa.Connection, rows: Sequence[Row], key: Sequence[str], age_columns: Sequence[str]
    ) -> list[Age | None]:
        """Returns for each row the age of the table's row with its key, or None if there is no such row.

        Only the database knows which keys are equal. Comparing times is slow, and most keys stay in their partition.
        """

        def ask(asked: Sequence[Row], *, by_time: bool) -> Iterator[Age | None]:
            for at in range(0, len(asked), KEYS_AT_ONCE):
                part = self._age_parameters(asked[at : at + KEYS_AT_ONCE], age_columns, key, by_time=by_time)
                if at == 0 or len(part) < KEYS_AT_ONCE:
                    query = self._age_query(len(part), age_columns, key, by_time=by_time)
                found = connection.exec_driver_sql(query, tuple(itertools.chain(*part))).one()
                yield from (None if age is None else Age(age) for age in found)

        ages = list(ask(rows, by_time=False))
        moved = [at for at, age in enumerate(ages) if age is Age.UNKNOWN]
        for at, age in zip(moved, ask([rows[at] for at in moved], by_time=True), strict=True):
            ages[at] = age
        return ages

    def _stored_record(
        self, connection: sa.Connection, row: Row, key: Sequence[str], age_columns: Sequence[str]
    ) -> Record | None:
        """Returns a row's record with the timestamp, the partition and the topic of the stored row with its key."""
        query = f"SELECT {self._list(age_columns)} FROM {self._sql_name} WHERE {self._match(key, self._placeholders())}"
        found = connection.exec_driver_sql(query, self._parameters([row], key)[0]).first()
        if found is None:
            return None
        time, partition, topic, *_ = (*found, row.record.topic)
        return replace(row.record, timestamp=_milliseconds(time), partition=partition, topic=topic)

    def _age_query(self, count: int, age_columns: Sequence[str], key: Sequence[str], *, by_time: bool) -> str:
        marks = self._placeholders()
        tests = (
            f"(SELECT min({self._age(age_columns, marks, by_time=by_time)}) FROM {self._sql_name} "
            f"WHERE {self._match(key, marks)})"
            for _ in range(count)
        )
        return f"SELECT {', '.join(tests)}"

    def _age(self, age_columns: Sequence[str], marks: Iterator[str], *, by_time: bool) -> str:
        """Returns the SQL for a stored row's `Age`. Without `by_time`, it is unknown if the partitions differ."""
        if not age_columns:
            return f"{Age.OLDER}"
        has_moved = f"NOT ({self._match(age_columns[1:], marks)})"
        moved_age = f"{Age.UNKNOWN}"
        if by_time:
            time = self._quote(age_columns[0])
            is_older, is_newer = (f"{time} >= {next(marks)} AND {time} < {next(marks)}" for _ in range(2))
            moved_age = f"CASE WHEN {is_older} THEN {Age.OLDER} WHEN {is_newer} THEN {Age.NEWER} ELSE {Age.UNKNOWN} END"
        return f"CASE WHEN {has_moved} THEN {moved_age} ELSE {Age.OLDER} END"

    def _age_parameters(
        self, rows: Sequence[Row], age_columns: Sequence[str], key: Sequence[str], *, by_time: bool
    ) -> list[tuple[Any, ...]]:
        """Returns each row's parameters for `_age`, followed by those of its key."""
        if not (age_columns and by_time):
            return self._parameters(rows, [*age_columns[1:], *key])
        kind = self.columns[age_columns[0]].kind
        adapt = self._adapter(kind)

        def bounds(row: Row) -> Iterator[Any]:
            older, newer = older_and_newer_times(row.record)
            for timestamp in (older.start, older.stop, newer.start, newer.stop):
                value = EPOCH + timedelta(milliseconds=timestamp) if kind == "time" else timestamp
                yield value if adapt is None else adapt(value)

        parts = zip(
            self._parameters(rows, age_columns[1:]), map(bounds, rows), self._parameters(rows, key), strict=True
        )
        return [(*partition, *times, *values) for partition, times, values in parts]

    def _update(
        self, connection: sa.Connection, rows: Sequence[Row], key: Sequence[str], filled: Collection[str]
    ) -> None:
        defaults = {name: sql for name, sql in self._layout.defaults.items() if name in filled}
        for names, alike in self._by_columns(rows):
            marks = self._placeholders()
            changed = [name for name in names if name not in key] or key
            assignments = [f"{self._quote(name)} = {next(marks)}" for name in changed]
            assignments += [f"{self._quote(name)} = {sql}" for name, sql in defaults.items() if name not in names]
            statement = f"UPDATE {self._sql_name} SET {', '.join(assignments)} WHERE {self._match(key, marks)}"
            result = connection.exec_driver_sql(statement, self._parameters(alike, [*changed, *key]))
            if self._layout.has_policies and result.rowcount < len(alike):
                raise Refused("a row-level security policy keeps the bridge from updating its row")

    def _by_columns(self, rows: Iterable[Row]) -> list[tuple[tuple[str, ...], list[Row]]]:
        """Groups the rows that can share a statement. For triggers, the rows stay in order."""
        if self._layout.has_triggers:
            return [(names, list(run)) for names, run in itertools.groupby(rows, lambda row: tuple(row.values))]
        grouped: dict[tuple[str, ...], list[Row]] = {}
        for row in rows:
            grouped.setdefault(tuple(row.values), []).append(row)
        return list(grouped.items())

    def _parameters(self, rows: Sequence[Row], names: Sequence[str]) -> list[tuple[Any, ...]]:
        """Returns the values of the named columns, as the driver takes them."""
        by_column = []
        for name in names:
            values = [row.values[name] for row in rows]
            adapt = self._adapter(self.columns[name].kind)
            by_column.append(values if adapt is None else list(map(adapt, values)))
        return list(zip(*by_column, strict=True))

    def _adapter(self, kind: Kind) -> Callable[[Any], Any] | None:
        if kind == "time":
            return TYPES["time"].dialect_impl(self._dialect).bind_processor(self._dialect)
        if kind == "number" and self._dialect.name == "postgresql":
            return _exact_number
        return None

    # Parts of statements ---

    @property
    def _sql_name(self) -> str:
        return ".".join(self._quote(part) for part in _split(self.name) if part is not None)

    def _quote(self, name: str) -> str:
        quotes = self._dialect.identifier_preparer
        escaped = name.replace(quotes.final_quote, 2 * quotes.final_quote)
        if self._dialect.paramstyle in ("format", "pyformat"):
            escaped = escaped.replace("%", "%%")
        return f"{quotes.initial_quote}{escaped}{quotes.final_quote}"

    def _list(self, names: Iterable[str]) -> str:
        return ", ".join(map(self._quote, names))

    def _placeholders(self) -> Iterator[str]:
        form = _PLACEHOLDERS.get(self._dialect.paramstyle, ":{}")
        return map(form.format, itertools.count(1))

    def _match(self, key: Sequence[str], marks: Iterator[str]) -> str:
        # Without the table's name, SQLite takes a column that is gone for a string.
        table = self._sql_name
        return " AND ".join(f"{table}.{self._quote(name)} = {next(marks)}" for name in key)


def _split(written: str) -> tuple[str | None, str]:
    schema, _, name = written.rpartition(".")
    return schema or None, name


def _check_name(written: str, dialect: sa.Dialect) -> None:
    _, name = _split(written)
    longest = dialect.max_identifier_length
    if not 0 < len(name.encode()) <= longest:
        raise BridgeError(f"a table's name has 1 to {longest} bytes in this database; choose another --table")
    if name.lower() in (POSITIONS.name, FILLED_NAME, ADDED_NAME, VERSIONS_NAME):
        raise BridgeError(f"{name.lower()} is the bridge's own table; choose another --table")


def _exact_number(value: float | None) -> Decimal | int | None:
    """PostgreSQL keeps only 15 digits of a double that it puts into a NUMERIC."""
    return Decimal(repr(value)) if isinstance(value, float) else value


def _milliseconds(time: Any) -> int:
    """Returns a stored timestamp in ms, or 0 if it is none. SQLite returns times as text."""
    with contextlib.suppress(TypeError, ValueError):
        if isinstance(time, str):
            time = datetime.fromisoformat(time)
        if isinstance(time, datetime):
            return (time.replace(tzinfo=time.tzinfo or UTC) - EPOCH) // timedelta(milliseconds=1)
        return int(time)
    return 0


def _is_tombstone(row: Row) -> bool:
    return row.record.value is None


def _key_of(row: Row, key: Sequence[str]) -> tuple[Any, ...]:
    return tuple(row.values[name] for name in key)


def _tombstones_first(rows: Sequence[Row], key: Sequence[str]) -> list[Row]:
    """Returns the tombstones, and then the rows that no later tombstone deletes. Those need only a few statements."""
    last = {_key_of(row, key): at for at, row in enumerate(rows) if _is_tombstone(row)}
    if not last:
        return list(rows)
    kept = [row for at, row in enumerate(rows) if at > last.get(_key_of(row, key), -1)]
    return [*(rows[at] for at in last.values()), *kept]
