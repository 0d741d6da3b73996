"""Implements the sink `topic:`, which copies topics, as a rule to another cluster. The copy is called a mirror.

Each copied record has a *label*, a header that names its original. So the sink's last copy says where to go on, however
the last bridge ended. That holds as long as no copy gets in behind a gap. So the producer fails rather than go on in a
log that has lost records, and the bridge then looks at the sink again (`PositionsMoved`).

For the same reason, a record that does not fit the sink's schema is in `--errors-to` before any later record is sent.
The bridge checks the records itself. If the leader refuses one all the same, the producer fails, too.

The sink also applies its source's erasures to the mirror. For that, an `OwnPrefix` tracks how many of each partition's
oldest records are this source's copies. Between calls, `_deliveries` has one entry for each of the `in_flight` records,
in order.

A *gap* here is a run of source records that the mirror lacks although it has later ones. For example, the copies of 0
to 99 are acknowledged, and the mirror's node comes back from an old disk image with only 0 to 79. If the copy of 100
got in, its label would say that all is copied, and 80 to 99 would be missing for good. A producer's first batch can get
in all the same. The sink sees that by the batch's offset, remembers it in `_gaps`, and copies again from 80.

The sink also creates a missing mirror topic. And it leaves out a record that has *come back*: a copy of one of the
mirror's own records, which bridges in both directions would otherwise pass around for ever (`CircleGuard`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import compress, groupby
from math import inf
from operator import attrgetter
from time import monotonic
from typing import NamedTuple, NoReturn

from zbroker.base.text import command_line
from zbroker.base.wait_reasons import Reason
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.lineage import Lineage
from zbroker.client.producer.delivery import Delivery
from zbroker.client.producer.late_attempts import LateAttempts
from zbroker.client.producer.producer import GaplessProducer
from zbroker.client.records import Headers, Record, TopicPartition
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.client_links import Upload, disconnects
from zbroker.data.bridge.copy.circles import CircleGuard, check_name_circle
from zbroker.data.bridge.copy.erasing import compact_copies, erase_copies
from zbroker.data.bridge.copy.labels import SOURCE_HEADER, Label, inherited_headers, label_prefix
from zbroker.data.bridge.copy.misfits import CopyMisfits
from zbroker.data.bridge.copy.own_prefix import OwnPrefix
from zbroker.data.bridge.copy.positions import CopyPosition
from zbroker.data.bridge.copy.stale_keys import delete_stale_keys
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun, CopySink, PositionsMoved, Stopped
from zbroker.data.bridge.inbound.topic_writer import (
    describe_for_writing,
    open_producer,
    open_refused_messages,
    sink_cluster,
    writer_id,
)
from zbroker.data.bridge.outbound.following import UpgradeWatch
from zbroker.data.bridge.outbound.resuming import find_open_topic
from zbroker.errors import (
    BufferFull,
    Forbidden,
    InvalidTimestamp,
    MessageTooLarge,
    NotReady,
    OutOfOrderSequence,
    TopicExists,
    UnknownGroup,
    UnknownTopic,
    WaitTimedOut,
    ZBrokerError,
    is_schema_refusal,
)
from zbroker.protocol import messages
from zbroker.protocol.copies import MIRROR

COPIED_SETTINGS = ("cleanup", "max_batch")
SINK_CHANGED = (OutOfOrderSequence, UnknownTopic)
"""The errors of a `GaplessProducer` whose sink may have lost records, or gained a late batch."""
LONG_READ_S = 5.0
"""After so long, the bridge says why it does not copy."""

_place_of = attrgetter("topic", "partition")


class _Route(NamedTuple):
    """What the records of one source partition need."""

    source_id: str
    sink: messages.Topic
    lineage: Lineage
    guard: CircleGuard
    is_first_run: bool


class TopicSink(CopySink):
    """A record is done with once the sink's cluster has acknowledged it."""

    kind = MIRROR

    def __init__(self, job: BridgeRun, source: BatchClient) -> None:
        settings = job.settings
        self._job = job
        self._source = source
        self._servers, self._key = sink_cluster(settings)
        self._admin = BatchClient(self._servers, settings.timeout, key=self._key)
        self._late_attempts = LateAttempts()
        self._open_producer()
        self._is_same_cluster = False
        self._misfits: CopyMisfits | None = None
        self._prepared: set[str] = set()
        """The ids of the source topics whose mirror has existed during this run.

        If such a mirror is missing now, the bridge waits and does not create it, since that would block its restore.
        """
        self._routes: dict[tuple[str, int], _Route] = {}
        self._prefixes: dict[tuple[str, int], OwnPrefix] = {}
        self._upgrade = UpgradeWatch(source)
        self._ends: dict[tuple[str, int], int] = {}
        """By source partition: an offset that its sink has reached."""
        self._copied: dict[tuple[str, int], int] = {}
        """By source topic id and partition: the offset after the last record that this bridge has copied."""
        self._unwritten: set[tuple[str, int]] = set()
        """The source partitions of which no copy has arrived since their position was found."""
        self._gaps: dict[tuple[str, int], int] = {}
        """By source partition: the sink's offset of the first copy that came after a gap. The search for the position
        ignores the copies from there on.
        """
        self._uncommitted_ends: dict[TopicPartition, int] = {}
        """By source partition: where its sink's log ended when the bridge began to look for its position."""
        self._check_at = inf
        self._disconnects = 0
        """Of the sink's cluster, when all positions were last looked for."""
        self._deliveries: list[Delivery | None] = []
        """Of the records in flight; None for a record that is left out."""
        self._begun: set[str] = set()
        """The source topics of which a record has arrived. Before that, the producer may not know the sink's
        `max_batch`, and would let later records pass one that is too large. So the first record goes alone."""

    def _open_producer(self) -> None:
        kind = partial(GaplessProducer, late_attempts=self._late_attempts)
        self._producer = open_producer(self._servers, self._key, client_id=writer_id(self._job), linger_ms=5, kind=kind)
        self._upload = Upload(self._producer)

    @property
    def moved_at(self) -> float:
        return self._upload.moved_at

    @property
    def refusal(self) -> str:
        return self._upload.refusal

    def open(self, topics: Sequence[str]) -> None:
        self._is_same_cluster = self._source.cluster().id == self._admin.cluster().id
        self._sink_name(self._job.settings.source.address.replace("*", "NAME"))
        self._misfits = self._misfits or self._open_misfits()
        for name in topics:
            self._prepare(name)

    def _open_misfits(self) -> CopyMisfits:
        """Returns the handler of misfits. The topic of `--errors-to` is in the sink's cluster."""
        settings = self._job.settings
        errors = None
        if settings.errors_to is not None:
            if self._is_same_cluster and matches([settings.source.address], settings.errors_to):
                raise BridgeError(f"{settings.source} reads {settings.errors_to!r} too; choose another --errors-to")
            errors = describe_for_writing(self._admin, settings.errors_to)
        return CopyMisfits(self._admin, open_refused_messages(self._job, errors, self._servers, self._key))

    def _sink_name(self, source: str) -> str:
        settings = self._job.settings
        name = settings.sink.address.replace("{topic}", source)
        if self._is_same_cluster and matches([settings.source.address], name):
            raise BridgeError(
                f"the bridge would copy its own copies, since {settings.source} reads {name!r}; "
                "choose another name, or name the other cluster with --to-servers or --to-key"
            )
        return name

    def _prepare(self, name: str) -> tuple[messages.Topic, messages.Topic]:
        """Creates or checks the sink of a source topic. Returns the source and the sink."""
        source = find_open_topic(self._source, name)
        sink_name = self._sink_name(name)
        if source.topic_id not in self._prepared:
            try:
                describe_for_writing(self._admin, sink_name)
            except UnknownTopic:
                check_name_circle(self._job.settings, name, [topic.name for topic in self._source.topics()])
                self._create(sink_name, source)
        sink = find_open_topic(self._admin, sink_name)
        count = len(source.partitions)
        if len(sink.partitions) < count:
            raise BridgeError(
                f"topic {name!r} has {count} partitions, and its sink {sink_name!r} only {len(sink.partitions)}; "
                f"run `{command_line('topic alter', sink_name, partitions=count)}` on the sink's cluster"
            )
        with contextlib.suppress(UnknownTopic):  # a node may not have heard of a new topic yet
            self._admin.offsets(sink_name, partitions=[0])  # this needs the right to read
        self._prepared.add(source.topic_id)
        return source, sink

    def _create(self, name: str, source: messages.Topic) -> None:
        count = len(source.partitions)
        settings = {one: source.settings[one] for one in COPIED_SETTINGS}
        try:
            self._admin.create_topic(name, count, **settings)  # type: ignore[arg-type]
        except TopicExists:
            raise Away(f"topic {name!r} is being created", Reason("no_leader", name)) from None
        except Forbidden:
            pairs = [f"{setting}={value}" for setting, value in settings.items()]
            raise BridgeError(
                f"the sink's cluster has no topic {name!r}, and this user may not create it; an administrator "
                f"can run `{command_line('topic create', name, partitions=count, set=pairs)}` there"
            ) from None

    # Positions ---

    def starts(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int]:
        committed = self._committed()
        if not self._routes:
            self._disconnects = disconnects(self._admin)
        starts = {}
        for name in dict.fromkeys(tp.topic for tp in partitions):
            source_topic, sink_topic = self._prepare(name)
            own = [tp for tp in partitions if tp.topic == name]
            self._check_committed(sink_topic.name, own)
            guard = CircleGuard(self._job, self._admin, sink_topic)
            for tp in own:
                source = PartitionHistory(self._source, source_topic, tp.partition)
                sink = PartitionHistory(self._admin, sink_topic, tp.partition)
                sink_end = self._gaps.get(tp, sink.end)
                source_key = (source_topic.topic_id, tp.partition)
                stored = committed.get(source_key)
                group_offset = None if stored is None else stored.offset
                if source_key in self._copied:
                    # The group's offset trails the consumer, which would otherwise skip these records silently.
                    group_offset = max(group_offset or 0, self._copied[source_key])
                position = CopyPosition(self._job, source, sink, group_offset, sink_end)
                if (offset := position.find()) is not None:
                    starts[tp] = offset
                    delete_stale_keys(self._job, (self._source, self._admin), source, sink, offset)
                self._prefixes[tp] = self._find_prefix(source_topic, sink, stored)
                self._routes[tp] = _Route(
                    source_topic.topic_id, sink_topic, source.lineage, guard, position.is_first_run
                )
                self._ends[tp] = sink.end
                self._unwritten.add(tp)
            assert self._misfits is not None
            self._misfits.set_sink(name, sink_topic)
        self._uncommitted_ends.clear()
        self._postpone_check()
        return starts

    def _committed(self) -> dict[tuple[str, int], messages.GroupOffset]:
        """Returns the group's offsets by topic id and partition."""
        try:
            offsets = self._source.committed(self._job.settings.group or "")
        except UnknownGroup:
            return {}
        return {(one.topic_id, one.partition): one for one in offsets if one.offset >= 0}

    def _check_committed(self, name: str, partitions: Sequence[TopicPartition]) -> None:
        """Raises `Away` while the sink has uncommitted records, which the bridge before may have sent.

        Records that came after the first look do not count, since other writers may never pause.
        """
        described = self._admin.describe_topic(name).partitions
        waiting = []
        for tp in partitions:
            part = described[tp.partition]
            if part.end_offset is not None:
                self._uncommitted_ends[tp] = min(part.end_offset, self._uncommitted_ends.get(tp, part.end_offset))
            if part.high_watermark is None or part.high_watermark < self._uncommitted_ends.get(tp, inf):
                waiting.append(tp.partition)
        if waiting:
            sentence = f"partition {waiting[0]} of the sink {name!r} has no leader, or uncommitted records"
            raise Away(sentence, Reason("topic_takes_nothing", name))

    def idle(self) -> None:
        """Notices a sink that has lost records, which no delivery shows while the source is quiet."""
        if self._deliveries:
            return
        self._check_connections()
        if monotonic() < self._check_at:
            return
        sinks: dict[tuple[str, str], dict[int, int]] = {}
        for (source, number), route in self._routes.items():
            sinks.setdefault((route.sink.name, route.sink.topic_id), {})[number] = self._ends[source, number]
        if not all(self._has_reached(name, topic_id, ends) for (name, topic_id), ends in sinks.items()):
            self._start_again()
        self._check_connections()
        for tp, route in self._routes.items():
            if self._can_extend(prefix := self._prefixes[tp], self._ends[tp]):
                topic = self._find_sink(route.sink.name, route.sink.topic_id) or self._start_again()
                self._extend(prefix, PartitionHistory(self._admin, topic, tp[1]))
        self._postpone_check()

    def _check_connections(self) -> None:
        """Looks for the positions again after a lost connection. Other writers may have filled a shortened log."""
        if self._routes and disconnects(self._admin) != self._disconnects:
            self._start_again()

    def _has_reached(self, name: str, topic_id: str, ends: dict[int, int]) -> bool:
        """Returns whether a sink is the same topic as before, and its partitions are as long."""
        topic = self._find_sink(name, topic_id)
        if topic is None or len(topic.partitions) <= max(ends):
            return False
        found = self._admin.offsets(name, partitions=ends)
        return all(found[number] >= end for number, end in ends.items())

    def _find_sink(self, name: str, topic_id: str) -> messages.Topic | None:
        """Returns a sink's metadata, or None if the sink was deleted or replaced."""
        try:
            topic = find_topic(self._admin, name)
        except UnknownTopic:
            return None
        return topic if topic.topic_id == topic_id else None

    def _would_enter_new_sink(self, records: Sequence[Record]) -> bool:
        """Returns whether a record would be a partition's first copy, and its sink was deleted or replaced.

        The producer notices a replaced topic only in partitions to which it has written.
        """
        if not self._unwritten:
            return False
        sinks = [self._routes[tp].sink for tp in self._unwritten.intersection(map(_place_of, records))]
        identities = {(sink.name, sink.topic_id) for sink in sinks}
        return any(self._find_sink(name, topic_id) is None for name, topic_id in identities)

    def _postpone_check(self) -> None:
        self._check_at = monotonic() + self._job.settings.timeout

    def _start_again(self) -> NoReturn:
        """Replaces the producer, forgets the positions, and raises `PositionsMoved`, so that `starts` is called."""
        self._close_producer()
        self._open_producer()
        self._deliveries = []
        self.in_flight = 0
        self._begun.clear()
        self._routes.clear()
        self._unwritten.clear()
        self._uncommitted_ends.clear()
        raise PositionsMoved

    # Erasures ---

    def copy_id(self, topic: str) -> str:
        return self._sink_of(topic).topic_id

    def follow(self, topic: messages.Topic, noted: Mapping[int, str]) -> None:
        sink, committed = self._sink_of(topic.name), cache(self._committed)

        def prefix_of(number: int) -> OwnPrefix:
            if number in noted:
                return self._prefixes[topic.name, number]
            stored = committed().get((topic.topic_id, number))
            return self._find_prefix(topic, PartitionHistory(self._admin, sink, number), stored)

        new = {number for number in noted if self._routes[topic.name, number].is_first_run}
        erase_copies(self._job, (self._source, self._admin), topic, sink, noted, new, prefix_of)

    def proof(self, tp: TopicPartition) -> str | None:
        return self._prefixes[tp].proof if tp in self._prefixes else None

    def _find_prefix(
        self, source: messages.Topic, sink: PartitionHistory, stored: messages.GroupOffset | None
    ) -> OwnPrefix:
        """Returns what the group, this run and the sink's labels prove."""
        proofs = [self.proof(TopicPartition(source.name, sink.partition)) or ""]
        if stored is not None and stored.followed is not None:
            proofs.append(stored.followed.proof)
        prefix = OwnPrefix(source, sink.topic, sink.partition, proofs)
        prefix.verify(sink)
        self._upgrade.note(source)
        if self._can_extend(prefix, sink.end):
            self._extend(prefix, sink)
        return prefix

    def _can_extend(self, prefix: OwnPrefix, end: int) -> bool:
        """Returns whether to read further labels of the mirror, to learn how many of its records are own copies.

        Before the cluster's upgrade is finished, the group cannot store the result, so each run would read the whole
        mirror again.
        """
        return not prefix.is_final and prefix.checked_end < end and self._upgrade.is_finished()

    def _extend(self, prefix: OwnPrefix, sink: PartitionHistory) -> None:
        tell_at = monotonic() + LONG_READ_S

        def on_progress() -> None:
            nonlocal tell_at
            if self._job.stopping.is_set():
                raise Stopped
            self._job.note_call_progress()
            if monotonic() >= tell_at:
                tell_at = inf
                place = f"{sink.topic.name}/{sink.partition}"
                self._job.say(f"reading {place} once, so that erasures will reach its expired copies; copying waits")

        with contextlib.suppress(NotReady, Stopped):  # what it has read so far counts
            prefix.read_on(sink, sink.topic, sink.end, on_progress)

    def follow_compaction(self, topic: messages.Topic, partition: int, compaction: messages.Erasure) -> None:
        compact_copies(self._job, self._admin, self._sink_of(topic.name), partition, compaction)

    def _sink_of(self, source: str) -> messages.Topic:
        return next(route.sink for (name, _), route in self._routes.items() if name == source)

    # Records ---

    def write(self, records: Sequence[Record]) -> int:
        self.idle()
        assert self._misfits is not None
        new = records[self.in_flight :] if records[0].topic in self._begun else records[self.in_flight : 1]
        if self._would_enter_new_sink(new):
            if not self._deliveries:
                self._start_again()
            new = []  # the records in flight are settled first
        if self._misfits.set_aside(new, self._has_come_back):
            with contextlib.suppress(BufferFull):
                self._send(new, self._misfits)
        with contextlib.suppress(WaitTimedOut):
            self._producer.flush(TICK_S)
        done = 0
        for delivery in self._deliveries:
            if delivery is not None:
                if not delivery.done():
                    break
                if (error := delivery.exception()) is not None:
                    self._on_failure(records, done, error)
                    break
            done += 1
        self._note_arrivals(records[:done])
        self._misfits.forget(records[:done])
        del self._deliveries[:done]
        self.in_flight -= done
        return done

    def _has_come_back(self, record: Record) -> bool:
        return bool(record.headers) and self._routes[record.topic, record.partition].guard.has_come_back(record)

    def _note_arrivals(self, records: Sequence[Record]) -> None:
        """Counts the first records in flight, and keeps track of the sinks' ends."""
        has_gap = False
        end = 0
        for tp, run in groupby(map(_place_of, records)):
            start = end
            end += len(list(run))
            copies = list(filter(None, self._deliveries[start:end]))
            if not copies:
                continue
            self._job.messages += len(copies)
            copied = list(compress(records[start:end], self._deliveries[start:end]))
            self._job.tally.on_processed(record.key for record in copied)
            self._job.note_progress(monotonic())
            self._begun.add(tp[0])
            self._unwritten.discard(tp)
            self._copied[self._routes[tp].source_id, tp[1]] = records[end - 1].offset + 1
            if not has_gap:
                self._gaps.pop(tp, None)
            # The leader notices lost records by a producer's sequence numbers, but not at its first batch. That shows
            # only here, by an offset below the sink's known end.
            if (offset := copies[0].result().offset) < self._ends[tp]:
                self._job.warn(
                    f"the sink {self._routes[tp].sink.name}/{tp[1]} has lost its records from offset {offset} on; "
                    "the bridge copies them again, and repeats those that it has sent since"
                )
                self._gaps[tp] = offset
                has_gap = True
            self._ends[tp] = copies[-1].result().offset + 1
            id_at = self._routes[tp].lineage.first_written_in
            first, last = (Label(id_at(one.offset), one.partition, one.offset) for one in (copied[0], copied[-1]))
            self._prefixes[tp].note_written(range(offset, self._ends[tp]), len(copies), first, last)
        if has_gap:
            self._start_again()

    def _on_failure(self, records: Sequence[Record], index: int, error: ZBrokerError) -> None:
        if not isinstance(error, SINK_CHANGED) and not is_schema_refusal(error):
            # At once: if later records got in, the next bridge would go on behind the gap.
            self._producer.close(0)
            raise self._failed(records[index], error)
        # The sink says where to go on only when nothing is on its way to it.
        if all(delivery is None or delivery.done() for delivery in self._deliveries):
            assert self._misfits is not None
            self._misfits.note_refusals(records, self._deliveries)
            self._start_again()

    def _send(self, records: Sequence[Record], misfits: CopyMisfits) -> None:
        send, deliveries, begun = self._producer.send, self._deliveries, self._begun
        topic = ""
        partition = label_end = -1
        try:
            for record in records:
                if deliveries and record.topic not in begun and deliveries[-1] is not None:
                    return
                if record.offset >= label_end or record.partition != partition or record.topic != topic:
                    topic, partition = _place_of(record)
                    _, sink, lineage, guard, _ = self._routes[topic, partition]
                    name = sink.name
                    topic_id = lineage.first_written_in(record.offset)
                    label_end = lineage.shared_ends[topic_id]
                    prefix = label_prefix(topic_id, partition)
                if (record.headers and guard.has_come_back(record)) or (misfits.aside and misfits.is_aside(record)):
                    deliveries.append(None)
                    continue
                headers: Headers = ((SOURCE_HEADER, b"%b%d" % (prefix, record.offset)),)
                if record.headers:
                    headers = (*inherited_headers(record), *headers)
                try:
                    deliveries.append(send(name, record.value, record.key, record.partition, record.timestamp, headers))
                except InvalidTimestamp:
                    self._job.warn_seldom(
                        "timestamp", f"records of {record.topic!r} are of January 1970, and get the time of their copy"
                    )
                    deliveries.append(send(name, record.value, record.key, record.partition, None, headers))
                except MessageTooLarge as error:
                    if not deliveries:
                        raise self._failed(record, error) from None
                    return  # those before it are delivered first
        finally:
            self.in_flight = len(deliveries)

    def _failed(self, record: Record, error: ZBrokerError) -> BridgeError:
        name = self._routes[record.topic, record.partition].sink.name
        alter = f"; run `zbroker topic alter {name} --set max_batch=SIZE` on the sink's cluster"
        return BridgeError(
            f"offset {record.offset} of {record.topic}/{record.partition} was not copied: {error}"
            f"{alter if isinstance(error, MessageTooLarge) else ''}"
        )

    def close(self) -> bool:
        self._close_producer()
        if self._misfits is not None:
            self._misfits.close()
        self._admin.close()
        return True

    def _close_producer(self) -> None:
        self._producer.close(0)
        for delivery in self._deliveries:
            if delivery is not None:
                delivery.exception()  # or the producer would log them as lost
