"""Deletes the rows of erased records from a bridge's SQL table.

An erasure selects records by key and time, below an offset. The rows are found by their columns `_key`, `_timestamp`,
`_partition` and `_offset`. They are deleted in one transaction with an update of the table's positions, which then name
the erasure. So a database that is restored from a backup gets the erasure again.

Only rows that the bridge can show it has written from the topic are deleted. If a matching row may be another topic's
or the owner's, or if a column's type has changed the keys or times, the bridge stops and says what to do. It need not
stop if the erasure's tombstones will delete those rows, as with `--upsert` and a compacted topic.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import TopicPartition
from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge.endpoint import BridgeRun, CannotFollow, NotFollowed, PositionsMoved
from zbroker.data.bridge.sql.added import AddedColumns
from zbroker.data.bridge.sql.database import Database, lacks_right, may_pass, reason_of
from zbroker.data.bridge.sql.positions import Positions, last_to_apply
from zbroker.data.bridge.sql.removals import VERSIONS, Removals
from zbroker.data.bridge.sql.row_origins import Reached, find_reached
from zbroker.data.bridge.sql.rows import EPOCH, KEY, OFFSET, PARTITION, TIMESTAMP, TOPIC, Column, fold, keys_of_text
from zbroker.data.bridge.sql.table import KEYS_AT_ONCE, TYPES, Table
from zbroker.protocol.copies import TABLE, concerns, erased_ends, pending_erasures
from zbroker.protocol.erasures import Rule, Rules, rules_for
from zbroker.protocol.messages import Erasure, Topic

LAST_TIME = 253_402_300_798_000
"""The last timestamp that a database's time can hold, with room for `ROUNDING_MS`."""
ROUNDING_MS = 1000
"""How far a column without fractions of a second may have moved a timestamp."""

Condition = sa.ColumnElement[bool]


class _RecordColumns:
    """The columns by which a table, or the list of its rows' versions, shows each row's record.

    Attributes:
        has_keys, has_times: whether a row shows its record's key and timestamp exactly.
    """

    def __init__(self, name: str, columns: Mapping[str, Column], scope: Mapping[str, str]) -> None:
        self._kinds = {fold(name): column for name, column in columns.items()}
        self._columns = {
            fold(name): sa.column(name, TYPES["time"] if column.kind == "time" else None)
            for name, column in columns.items()
        }
        schema, _, table = name.rpartition(".")
        self.table = sa.table(table, *self._columns.values(), schema=schema or None)
        self._scope = [self._columns[name] == value for name, value in scope.items()]
        time = self._kinds[TIMESTAMP]
        self.has_keys = self._kinds[KEY].kind == "text"
        self.has_times = time.kind in ("integer", "number") or (time.kind == "time" and time.decimals not in range(3))

    def at(self, partition: int, offsets: range) -> Condition:
        """Returns the condition for the rows of some offsets."""
        number, offset = (sa.cast(self._columns[name], sa.BigInteger) for name in (PARTITION, OFFSET))
        return sa.and_(*self._scope, number == partition, offset.between(offsets.start, offsets.stop - 1))

    def within(self, since: int | None, until: int | None) -> Condition:
        """Returns the condition for the rows of a period. Without `has_times`, others may meet it too."""
        kind, column = self._kinds[TIMESTAMP].kind, self._columns[TIMESTAMP]
        if kind != "time" and not self.has_times:
            return sa.true()
        margin = 0 if self.has_times else ROUNDING_MS

        def cell(timestamp: int) -> Any:
            return EPOCH + timedelta(milliseconds=min(timestamp, LAST_TIME)) if kind == "time" else timestamp

        limits = [column >= cell(since - margin)] if since else []
        return sa.and_(sa.true(), *limits, *([] if until is None else [column < cell(until + margin)]))

    def keys(self, connection: sa.Connection, rows: Condition) -> list[str]:
        """Returns the keys of some rows."""
        key = self._columns[KEY]
        return list(connection.scalars(sa.select(key).distinct().where(rows, key.is_not(None))))

    def of_keys(self, keys: Sequence[str] | None) -> Iterator[Condition]:
        """Yields conditions that together find the rows of some keys, or of any key."""
        if keys is None:
            yield sa.true()
            return
        for at in range(0, len(keys), KEYS_AT_ONCE):
            yield self._columns[KEY].in_(keys[at : at + KEYS_AT_ONCE])

    def has_any(self, connection: sa.Connection, rows: Condition) -> bool:
        """Returns whether a row meets a condition."""
        return connection.scalar(sa.select(sa.literal(1)).select_from(self.table).where(rows).limit(1)) is not None


class ErasedRows:
    """Applies the erasures of its topics to one table, whose positions are loaded."""

    def __init__(
        self, job: BridgeRun, admin: BatchClient, database: Database, table: Table, positions: Positions,
        removals: Removals, added: AddedColumns,
    ) -> None:  # fmt: skip
        self._job = job
        self._admin = admin
        self._database = database
        self._table = table
        self._positions = positions
        self._removals = removals
        self._added = added

    def follow(self, topic: Topic, noted: Mapping[int, str]) -> None:
        """See `CopySink.follow`. `noted` counts only if the positions cannot name an erasure."""
        is_ahead = False
        for number, noted_id in noted.items():
            tp = TopicPartition(topic.name, number)
            if self._positions.next_offset(tp) is None:
                self._positions.applied[tp] = last_to_apply(topic)
                continue
            applied_id = self._positions.applied[tp] if self._positions.has_fingerprints else noted_id
            pending = pending_erasures(TABLE, topic.erasures, applied_id)
            if pending is None:
                is_ahead = True
                self._erase(topic, tp, [one for one in topic.erasures if concerns(TABLE, one)], applied_id)
            elif not all(one.is_compaction for one in pending):
                self._erase(topic, tp, pending, last_to_apply(topic))
        if is_ahead:
            raise NotFollowed(
                f"table {self._table.name!r} has followed an erasure that {topic.name} no longer has, as after a "
                f"restore. Drop the table to have it refilled, or keep it as it is with "
                f"`{self._positions.statement_to_skip(topic)}`"
            )

    def follow_compaction(self, tp: TopicPartition, compaction: Erasure) -> None:
        """Forgets the ids of the rows that a view or an app has removed for an erasure."""
        if self._job.settings.errors_to is None:  # else they keep a retry from bringing those rows back
            with contextlib.suppress(NotFollowed), self._transaction() as connection:  # `Removals` warns of its rights
                self._removals.forget_removed(connection, tp, Rule(compaction, tp.partition).end)

    def _erase(self, topic: Topic, tp: TopicPartition, erasures: Sequence[Erasure], applied_id: str) -> None:
        erasures = [one for one in erasures if not one.is_compaction]
        with self._transaction() as connection:
            self._table.read(connection, for_updates=False)
            doomed = list(self._find(connection, topic, tp, erasures))
        # An older record may have been the row's value before the erased one, and would be so again.
        is_updated = bool(key := self._job.settings.upsert_key) and "compact" not in str(topic.settings["cleanup"])
        uncovers = is_updated and any(not (one.is_whole_keys and KEY in key) for one, *_ in doomed)
        start = self._admin.offsets(topic.name, "earliest", [tp.partition])[tp.partition] if uncovers else None
        count = 0
        with self._transaction() as connection:
            self._positions.note_erasure(connection, tp, applied_id, start)
            if doomed and connection.dialect.name == "sqlite":
                connection.exec_driver_sql("PRAGMA secure_delete = ON")  # or the file's free pages keep the rows
            for _, rows, condition in doomed:
                deleted = connection.execute(rows.table.delete().where(condition)).rowcount
                count += deleted if rows.table.name != VERSIONS.name else 0
                if rows.has_any(connection, condition):
                    raise NotFollowed(f"a policy or a trigger of table {rows.table.name!r} keeps erased rows")
            rules = rules_for((one for one in erasures if one.is_whole_keys), tp.partition)
            self._added.forget(connection, lambda text: bool(_rules_with_key(rules, text)))
        self._positions.committed()
        if count:
            self._job.say(f"deleted {format_count(count, 'erased row')} from table {self._table.name!r}")
        if uncovers:
            raise PositionsMoved

    def _find(
        self, connection: sa.Connection, topic: Topic, tp: TopicPartition, erasures: Sequence[Erasure]
    ) -> Iterator[tuple[Erasure, _RecordColumns, Condition]]:
        """Yields the erased rows of the table and of its list of versions. Raises `CannotFollow`."""
        names = set(map(fold, self._table.columns))
        if not (erasures and names >= {KEY, TIMESTAMP, PARTITION, OFFSET}):
            return  # the bridge adds these columns before it writes a row
        with_topic = TOPIC in names and is_pattern(self._job.settings.source.address)
        table = _RecordColumns(self._table.name, self._table.columns, {TOPIC: topic.name} if with_topic else {})
        places = [table]
        has_versions = self._removals.has_list(connection)
        is_updated = has_versions or bool(self._job.settings.upsert_key)
        # The bridge may only have updated a row that the table's owner has added.
        is_shown = self._table.is_marked(connection) or not is_updated
        obeys_tombstones = is_updated and "compact" in str(topic.settings["cleanup"])
        if has_versions:
            listed = {one.name: Column("text" if isinstance(one.type, sa.Text) else "integer") for one in VERSIONS.c}
            places.append(
                _RecordColumns(VERSIONS.name, listed, {"table_name": self._table.full_name, "topic": topic.name})
            )
        for rows in places:
            for erasure, keys in self._with_keys(connection, rows, tp, erasures):
                is_exact = (rows.has_keys or not erasure.keys) and (rows.has_times or _has_no_period(erasure))
                ends = erased_ends(erasure, topic, tp.partition)
                reached = find_reached(self._positions.origins(tp, ends, with_topic=with_topic or rows is not table))
                for is_sure, offsets in _spare(reached, Rule(erasure, tp.partition)):
                    for of_keys in rows.of_keys(keys):
                        period = rows.within(erasure.since, erasure.until)
                        condition = sa.and_(rows.at(tp.partition, offsets), period, of_keys)
                        if not rows.has_any(connection, condition):
                            continue
                        if is_sure and is_exact and (is_shown or rows is not table):
                            yield erasure, rows, condition
                        elif rows is table and not obeys_tombstones:  # else the erasure's tombstones delete the rows
                            raise self._in_doubt(topic, is_sure=is_sure, is_exact=is_exact)

    def _with_keys(
        self, connection: sa.Connection, rows: _RecordColumns, tp: TopicPartition, erasures: Sequence[Erasure]
    ) -> Iterator[tuple[Erasure, list[str] | None]]:
        """Yields each erasure with those of its keys that rows have. It stores only digests, so all keys are read."""
        keyed = [one for one in erasures if one.keys and rows.has_keys]
        yield from ((one, None) for one in erasures if not (one.keys and rows.has_keys))
        if keyed:
            since = min(one.since or 0 for one in keyed)
            until = None if any(one.until is None for one in keyed) else max(one.until or 0 for one in keyed)
            texts = rows.keys(connection, sa.and_(rows.at(tp.partition, range(2**63)), rows.within(since, until)))
            rules = rules_for(keyed, tp.partition)
            found: dict[Rule, list[str]] = {rule: [] for rule in rules}
            for text in texts:
                for rule in _rules_with_key(rules, text):
                    found[rule].append(text)
            yield from ((rule.erasure, keys) for rule, keys in found.items())

    def _in_doubt(self, topic: Topic, *, is_sure: bool, is_exact: bool) -> CannotFollow:
        cause = "you have created it, and may have added these rows"
        if not is_sure:
            cause = "another topic has filled it too"
        elif not is_exact:
            cause = f"its column {KEY} or {TIMESTAMP} changes the values"
        return CannotFollow(
            f"cannot tell which rows of table {self._table.name!r} are erased, since {cause}. Delete them yourself, "
            f"run `{self._positions.statement_to_skip(topic)}`, and start the bridge again"
        )

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sa.Connection]:
        with self._database.transaction() as connection:
            try:
                yield connection
            except exc.DBAPIError as error:
                if may_pass(error):
                    raise
                advice = "grant the bridge's user SELECT and DELETE on it" if lacks_right(error) else "solve that"
                raise NotFollowed(
                    f"table {self._table.name!r} keeps erased rows: {reason_of(error)[:200]}; {advice}"
                ) from None


def _has_no_period(erasure: Erasure) -> bool:
    return not erasure.since and erasure.until is None


def _rules_with_key(rules: Rules, text: str) -> set[Rule]:
    return {rule for key in keys_of_text(str(text)) for rule in rules.with_key(key)}


def _spare(reached: Reached, rule: Rule) -> Iterator[tuple[bool, range]]:
    """Yields the reached offsets without those that a mirror's erasure spares, and whether each range is sure."""
    runs = list(map(range, rule.bounds[::2], rule.bounds[1::2])) or [range(2**63)]
    for is_sure, found in ((True, reached.surely), (False, reached.perhaps)):
        parts = (range(max(one.start, run.start), min(one.stop, run.stop)) for one in found for run in runs)
        yield from ((is_sure, part) for part in parts if part)
