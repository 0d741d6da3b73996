"""Stores how far an SQL table has got in each partition, in the table `zbroker_positions` of the same database.

A position is written in one transaction with its rows, so each record is stored exactly once, also after a crash or a
restore of the database. A position only changes if it still has the value that this bridge has read. So of two bridges
that write the same records, one commits and the other rolls back with `PositionsMoved`. That also settles a commit
whose answer was lost. What `move` has written counts in memory only after `committed`.

A restore gives a topic a new id, so a table has a position for each topic id under which its records were first
written; see `zbroker.client.positions`. The column `fingerprint` has JSON with a digest of the last record, by which
the bridge notices a source that has lost records. The JSON repeats the offset, and the digest is ignored if that
differs, since people change `next_offset` alone. It also has the fields of `_TableState`.

The positions of a dropped table are *void*: the bridge fills a new table, and deletes them when it writes the next
position.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

import msgspec
import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.positions import Position, furthest, position_after
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeRun, PositionsMoved
from zbroker.data.bridge.outbound.resuming import find_open_topic, offset_of_start, resume
from zbroker.data.bridge.set_aside.own_topic import own_topic
from zbroker.data.bridge.sql.database import create_if_missing
from zbroker.data.bridge.sql.row_origins import WrittenRange
from zbroker.protocol.copies import TABLE, concerns, pending_erasures
from zbroker.protocol.messages import Topic
from zbroker.shared.topics import TopicIdPartition

POSITIONS = sa.Table(
    "zbroker_positions",
    sa.MetaData(),
    sa.Column("table_name", sa.String(255), primary_key=True),
    sa.Column("topic_id", sa.String(64), primary_key=True),
    sa.Column("partition_number", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("topic", sa.String(255), nullable=False),
    sa.Column("next_offset", sa.BigInteger, nullable=False),
    sa.Column("fingerprint", sa.Text),
)
ADD_FINGERPRINT = f"ALTER TABLE {POSITIONS.name} ADD COLUMN fingerprint TEXT"
REFILL = "to refill the table, drop it"


class _TableState(msgspec.Struct, omit_defaults=True):
    """What a position says about its table, so that a restore of the database takes it back too.

    Attributes:
        erasure: see `Positions.applied`.
        checked: see `Positions.checked`.
        lacks_table: no record had made a row yet, so a missing table was not dropped.
    """

    erasure: str = ""
    checked: tuple[str, int] | None = None
    lacks_table: bool = False


def last_to_apply(topic: Topic) -> str:
    """Returns the id of the last erasure that can delete rows. A restored topic may lack a later compaction."""
    return next((one.id for one in reversed(topic.erasures) if concerns(TABLE, one) and not one.is_compaction), "")


class Positions:
    """The positions of one table. The caller owns the transactions.

    Attributes:
        applied: by partition, the id of the last erasure that the table has applied. Each position is written with it.
        checked: by partition, a topic's id, and the offset below which its removed tombstones have left no rows.
        has_fingerprints: whether the database can store these.
        lacks_table: the positions that are written next belong to a table that has yet to be created.
        topics: by name, as `starts` has last found them.
    """

    def __init__(self, job: BridgeRun, admin: BatchClient) -> None:
        self._job = job
        self._admin = admin
        self._stored_name = ""
        """The table's name in `POSITIONS`: as the first bridge wrote it."""
        self.has_fingerprints = False
        self._loaded: dict[TopicIdPartition, Position] = {}
        self._lineages: dict[tuple[str, int], Lineage] = {}
        self._stored: dict[tuple[str, int], dict[str, Position]] = {}
        """By partition and topic id: the positions as this bridge has read or written them."""
        self._moved: dict[tuple[str, int, str], Position] = {}
        """The positions that the last `move` has written."""
        self._overtaken: list[tuple[str, int, str]] = []
        """The positions that it has deleted."""
        self._topic_names: dict[str, str] = {}
        """Of the loaded positions, by topic id."""
        self._loaded_states: dict[TopicIdPartition, _TableState] = {}
        self._watched: set[tuple[str, int]] = set()
        """The partitions that `have_gone_back` compares."""
        self._void: dict[TopicIdPartition, Position] = {}
        """What is stored for a table that was dropped."""
        self._erased: tuple[TopicPartition, str] | None = None
        """What the last `note_erasure` has written."""
        self.applied: dict[tuple[str, int], str] = {}
        self.checked: dict[tuple[str, int], tuple[str, int] | None] = {}
        self.lacks_table = False
        self.topics: dict[str, Topic] = {}

    def create(self, connection: sa.Connection) -> None:
        """Creates the table of positions, or adds what the table of an older version lacks."""
        create_if_missing(POSITIONS, connection)
        if _has_fingerprints(connection):
            return
        if connection.dialect.name != "postgresql":
            connection.execute(sa.text(ADD_FINGERPRINT))
            return
        try:
            with connection.begin_nested():
                connection.execute(sa.select(sa.func.set_config("lock_timeout", "1s", True)))
                connection.execute(sa.text(ADD_FINGERPRINT))
        except exc.DBAPIError as error:
            if error.connection_invalidated:
                raise
            if not _has_fingerprints(connection):  # another bridge may have been faster
                self._job.warn(
                    f"{POSITIONS.name} is in use or belongs to another user, and lacks the column by which the bridge "
                    f"notices a source that has lost records; its owner can run `{ADD_FINGERPRINT}`"
                )

    def load(self, connection: sa.Connection, table: str, *, exists: bool) -> None:
        """Reads the positions for `starts`, which asks the cluster and so belongs in no transaction."""
        create_if_missing(POSITIONS, connection)
        self.has_fingerprints = _has_fingerprints(connection)
        self._stored_name = _stored_name(connection, table)
        columns = POSITIONS.c
        fingerprint = columns.fingerprint if self.has_fingerprints else sa.null()
        query = sa.select(columns.topic_id, columns.partition_number, columns.next_offset, fingerprint, columns.topic)
        rows = connection.execute(query.where(columns.table_name == self._stored_name)).all()
        found = {(topic_id, number): _decode(topic_id, offset, text) for topic_id, number, offset, text, _ in rows}
        self._loaded_states = {(topic_id, number): _state_in(text) for topic_id, number, _, text, _ in rows}
        self.lacks_table = not exists
        is_dropped = not exists and not all(state.lacks_table for state in self._loaded_states.values())
        # A retry's positions stay, or the next retry would repeat what the refill writes.
        names = {row.topic_id: row.topic for row in rows if not is_dropped or self._is_for_errors(row.topic)}
        self._topic_names = names
        self._loaded = {place: position for place, position in found.items() if place[0] in names}
        self._void = {place: position for place, position in found.items() if place[0] not in names}

    def _is_for_errors(self, topic: str) -> bool:
        """Returns whether a topic is the bridge's topic for errors, in which a retry has its positions."""
        return topic in (self._job.settings.errors_to, own_topic(self._job.settings))

    def lost_from(self, tp: TopicPartition, lineage: Lineage) -> int | None:
        """Returns the offset from which the table has records that a restore has lost.

        Returns None if it has none, or if an unrelated topic of the same name has filled the table too.
        """
        ends = [(one.offset, lineage.shared_ends.get(one.topic_id)) for one in self._loaded_of(tp)]
        lost = [end for offset, end in ends if end is not None and offset > end]
        return None if any(end is None for _, end in ends) else min(lost, default=None)

    def remove(self, connection: sa.Connection, tp: TopicPartition) -> None:
        """Deletes a partition's loaded positions, or raises `PositionsMoved` if another bridge was faster."""
        for position in self._loaded_of(tp):
            self._delete(connection, position, tp.partition)

    def _delete(self, connection: sa.Connection, position: Position, partition: int) -> None:
        place = {"table_name": self._stored_name, "topic_id": position.topic_id, "partition_number": partition}
        if connection.execute(POSITIONS.delete().filter_by(**place, next_offset=position.offset)).rowcount != 1:
            raise PositionsMoved

    @property
    def are_void(self) -> bool:
        """Whether positions are stored for a table that was dropped."""
        return bool(self._void)

    def remove_void(self, connection: sa.Connection) -> None:
        """Deletes the positions of a dropped table, or raises `PositionsMoved` if another bridge was faster."""
        for (_, partition), position in self._void.items():
            self._delete(connection, position, partition)

    def forget(self, tp: TopicPartition) -> None:
        """Takes note that the transaction of `remove` is committed."""
        for position in self._loaded_of(tp):
            del self._loaded[position.topic_id, tp.partition]
            if all(topic_id != position.topic_id for topic_id, _ in self._loaded):
                del self._topic_names[position.topic_id]

    def _loaded_of(self, tp: TopicPartition) -> list[Position]:
        """Returns the loaded positions in a partition of all topics that have had its name."""
        return [one for (topic_id, number), one in self._loaded.items() if (self._topic_names[topic_id], number) == tp]

    def starts(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int | Literal["earliest"]]:
        """Returns where to read on.

        A table without a position gets all records, even from a group that has filled another table before.
        """
        topics = {name: find_open_topic(self._admin, name) for name in sorted({tp.topic for tp in partitions})}
        self.topics |= topics
        self._watched.update(partitions)
        starts: dict[TopicPartition, int | Literal["earliest"]] = {}
        for tp in partitions:
            lineage = self._lineages[tp] = Lineage(topics[tp.topic], tp.partition)
            places = [(topic_id, tp.partition) for topic_id in lineage.shared_ends]
            stored = self._stored[tp] = {place[0]: self._loaded[place] for place in places if place in self._loaded}
            self.checked[tp] = None
            if stored:
                state = self._loaded_states[furthest(stored, lineage).topic_id, tp.partition]
                self.applied[tp], self.checked[tp] = state.erasure, state.checked
                history = PartitionHistory(self._admin, topics[tp.topic], tp.partition)
                advice = f"; {REFILL}" if self._job.settings.upsert_key else ""
                offset = resume(self._job, history, [furthest(stored, lineage)], advice)
                assert offset is not None
                starts[tp] = offset
            elif (start := self._job.settings.start) in (None, "earliest"):
                starts[tp] = "earliest"
            elif self._void and start != "latest":  # the group's offset was reached with the dropped table
                starts[tp] = offset_of_start(start, PartitionHistory(self._admin, topics[tp.topic], tp.partition))
        return starts

    def next_offset(self, tp: TopicPartition) -> int | None:
        """Returns the table's position in a partition that `starts` was asked for, if it has a position."""
        stored = self._stored[tp]
        return furthest(stored, self._lineages[tp]).offset if stored else None

    def is_recreated(self, tp: TopicPartition) -> bool:
        """Returns whether the loaded positions under a topic's name all belong to unrelated, earlier topics."""
        topic_ids = {topic_id for topic_id, name in self._topic_names.items() if name == tp.topic}
        return bool(topic_ids) and topic_ids.isdisjoint(self._lineages[tp].shared_ends)

    def has_other_topic(self, topic: str) -> bool:
        """Returns whether the loaded positions show that a topic with another name has filled the table too."""
        return any(name != topic and not self._is_for_errors(name) for name in self._topic_names.values())

    def has_only(self, tp: TopicPartition, *, with_topic: bool) -> bool:
        """Returns whether no other topic has written rows that look like a partition's, as far as positions show."""
        topic_id = self.topics[tp.topic].topic_id
        is_alone = with_topic or not self.has_other_topic(tp.topic)
        return is_alone and all(one.topic_id == topic_id for one in self._loaded_of(tp))

    def have_gone_back(self, connection: sa.Connection, *, has_lost_table: bool) -> bool:
        """Returns whether the table has less than this bridge knows. `starts` must then be asked for all partitions.

        The database was restored, or the table was dropped, and another bridge may have created it again. Nothing
        counts while no position of the table can be read, since a restore may still be under way.
        """
        columns = POSITIONS.c
        fingerprint = columns.fingerprint if self.has_fingerprints else sa.null()
        query = sa.select(columns.topic_id, columns.partition_number, columns.next_offset, fingerprint)
        try:
            with connection.begin_nested():
                rows = connection.execute(query.where(columns.table_name == self._stored_name)).all()
        except exc.DBAPIError as error:
            if error.connection_invalidated:
                raise
            return False
        found = {(topic_id, number): (offset, _state_in(text).erasure) for topic_id, number, offset, text in rows}
        if not found or not (has_lost_table or any(self._has_gone_back(tp, found) for tp in self._watched)):
            return False
        self._watched.clear()  # some may be another bridge's by now
        return True

    def _has_gone_back(self, tp: tuple[str, int], found: Mapping[TopicIdPartition, tuple[int, str]]) -> bool:
        """Returns whether a partition's stored offset or erasure is earlier than the one that this bridge knows."""
        if not (known := self._stored.get(tp)):
            return False
        position = furthest(known, self._lineages[tp])
        offset, erasure_id = found.get((position.topic_id, tp[1]), (0, ""))
        erasures = self.topics[tp[0]].erasures
        there, here = (pending_erasures(TABLE, erasures, one) or () for one in (erasure_id, self.applied.get(tp, "")))
        return offset < position.offset or (self.has_fingerprints and len(there) > len(here))

    def origins(self, tp: TopicPartition, erased_ends: Mapping[str, int], *, with_topic: bool) -> list[WrittenRange]:
        """Returns the topics that have written rows which look like a partition's, as far as positions show.

        Args:
            erased_ends: by topic id, where an erasure ends.
        """
        shared_ends = self._lineages[tp].shared_ends
        firsts = dict(zip(shared_ends, (0, *shared_ends.values()), strict=False))
        found = []
        for (topic_id, number), position in self._loaded.items():
            name = self._topic_names[topic_id]
            is_alike = name == tp.topic or not (with_topic or self._is_for_errors(name))
            if number == tp.partition and is_alike:
                first = firsts.get(topic_id, 0)
                found.append(
                    WrittenRange(range(0 if first == NO_END else first, position.offset), erased_ends.get(topic_id, 0))
                )
        # A position that has gone back, as for an upsert that reads its topic again, has rows beyond it.
        end = max((one.offsets.stop for one in found), default=0)
        topic_id = furthest(self._stored[tp], self._lineages[tp]).topic_id
        return [*found, WrittenRange(range(end, NO_END), erased_ends.get(topic_id, 0))]

    def note_erasure(self, connection: sa.Connection, tp: TopicPartition, erasure_id: str, start: int | None) -> None:
        """Writes an erasure into a partition's positions, or raises `PositionsMoved` if another bridge was faster.

        Args:
            start: the log's start, if the table is to get the partition's records again.
        """
        self._moved, self._overtaken, self._erased = {}, [], (tp, erasure_id)
        stored = self._stored[tp]
        if start is None:
            for position in stored.values():
                self._write(connection, tp, position, position, erasure_id)
            return
        offset = max(start, min(position.since for position in stored.values()))
        for position in stored.values():
            self._delete(connection, position, tp.partition)
        position = Position(self._lineages[tp].first_written_in(offset), offset, since=offset)
        self._write(connection, tp, None, position, erasure_id)

    def statement_to_skip(self, topic: Topic) -> str:
        """Returns the SQL with which a user says that the table has applied a topic's erasures."""
        applied = msgspec.json.encode(_TableState(last_to_apply(topic))).decode()
        texts = ("'" + text.replace("'", "''") + "'" for text in (applied, self._stored_name, topic.name))
        update = "update {} set fingerprint = {} where table_name = {} and topic = {}".format(POSITIONS.name, *texts)
        return update if self.has_fingerprints else f"{ADD_FINGERPRINT}; {update}"

    def move(self, connection: sa.Connection, records: Sequence[Record]) -> None:
        """Moves the positions past the records, or raises `PositionsMoved` if another bridge was faster."""
        runs: dict[tuple[str, int, str], list[Record]] = {}
        for record in records:
            topic_id = self._lineages[record.topic, record.partition].first_written_in(record.offset)
            runs.setdefault((record.topic, record.partition, topic_id), []).append(record)
        self._moved, self._erased = {}, None
        for (topic, partition, topic_id), run in sorted(runs.items()):
            before = self._stored[topic, partition].get(topic_id)
            after = self._moved[topic, partition, topic_id] = position_after(run, topic_id, before)
            self._write(
                connection, TopicPartition(topic, partition), before, after, self.applied.get((topic, partition), "")
            )
        self._overtaken = [place for place in self._later_positions() if place not in self._moved]
        for _, partition, topic_id in self._overtaken:
            place = {"table_name": self._stored_name, "topic_id": topic_id, "partition_number": partition}
            connection.execute(POSITIONS.delete().filter_by(**place))

    def hold(self, connection: sa.Connection, records: Sequence[Record]) -> None:
        """Takes the place of `move` for records that are written again. Raises `PositionsMoved` as that does."""
        self._moved, self._overtaken, self._erased = {}, [], None
        for tp in sorted({TopicPartition(record.topic, record.partition) for record in records}):
            position = furthest(self._stored[tp], self._lineages[tp])
            self._write(connection, tp, position, position, self.applied.get(tp, ""))

    def _later_positions(self) -> Iterator[tuple[str, int, str]]:
        """Yields the positions in later topics than those just moved, which only `--on-diverged` leaves behind.

        They would count as the furthest, and so every start would go back again.
        """
        for topic, partition, topic_id in self._moved:
            oldest_first = list(self._lineages[topic, partition].shared_ends)
            for later in oldest_first[oldest_first.index(topic_id) + 1 :]:
                if later in self._stored[topic, partition]:
                    yield topic, partition, later

    def _write(
        self, connection: sa.Connection, tp: TopicPartition, before: Position | None, after: Position, erasure_id: str
    ) -> None:
        place = {"table_name": self._stored_name, "topic_id": after.topic_id, "partition_number": tp.partition}
        values: dict[str, object] = {"next_offset": after.offset}
        if self.has_fingerprints:
            state = _TableState(erasure_id, self.checked.get(tp), self.lacks_table)
            fields = msgspec.structs.asdict(after) | msgspec.to_builtins(state)
            values["fingerprint"] = msgspec.json.encode(fields).decode()
        if before is None:
            try:
                connection.execute(POSITIONS.insert().values(**place, **values, topic=tp.topic))
            except exc.IntegrityError:
                raise PositionsMoved from None
            return
        unchanged = (POSITIONS.c[name] == value for name, value in {**place, "next_offset": before.offset}.items())
        if connection.execute(POSITIONS.update().where(*unchanged).values(**values)).rowcount != 1:
            raise PositionsMoved

    def committed(self) -> None:
        """Takes note that the transaction of the last `move` or `note_erasure` is committed."""
        self._void = {}
        if self._erased is not None:
            self.applied[self._erased[0]] = self._erased[1]
        for (topic, partition, topic_id), position in self._moved.items():
            self._stored[topic, partition][topic_id] = position
        for topic, partition, topic_id in self._overtaken:
            self._stored[topic, partition].pop(topic_id, None)


def _has_fingerprints(connection: sa.Connection) -> bool:
    return any(column["name"] == "fingerprint" for column in sa.inspect(connection).get_columns(POSITIONS.name))


def _decode(topic_id: str, offset: int, fingerprint: str | None) -> Position:
    with contextlib.suppress(msgspec.MsgspecError):
        position = msgspec.json.decode(fingerprint or "", type=Position)
        if (position.topic_id, position.offset) == (topic_id, offset):
            return position
    return Position(topic_id, offset)


def _state_in(fingerprint: str | None) -> _TableState:
    with contextlib.suppress(msgspec.MsgspecError):
        return msgspec.json.decode(fingerprint or "", type=_TableState)
    return _TableState()


def _stored_name(connection: sa.Connection, written: str) -> str:
    """The name under which a table has positions. With a second one, it would get every row again."""
    dialect = connection.dialect

    def identity(text: str) -> bytes:
        schema, _, name = text.rpartition(".")
        whole = f"{schema or dialect.default_schema_name}.{name}".encode()
        return whole.lower() if dialect.name == "sqlite" else whole

    names = sorted(connection.scalars(sa.select(POSITIONS.c.table_name).distinct()))
    return written if written in names else next((one for one in names if identity(one) == identity(written)), written)
