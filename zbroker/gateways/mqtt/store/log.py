"""Stores MQTT messages as records: chooses each message's partition, and keeps a writer and a reader for each.

The routes choose the topic, and the hash of the MQTT topic chooses the partition. In every version of MQTT, a
message that does not fit its topic's schema is acknowledged all the same. Nothing acknowledged may be lost, so it is
*set aside* in a topic for refused messages. If a message is refused for another reason, or cannot be set aside, its
write ends with an error.

`size` counts each message from `append` until its write has ended, so that callers can stop reading from clients.

The reader is called the partition's *follower*, and is no replica. It *applies* each committed record, which means that
it passes the record on to the subscribers.

One client's messages may go to several partitions, which commit independently, and must still reach subscribers in the
order of sending. So `append` groups them into *runs*. Here, a run is a client's consecutive messages to one partition,
and a *track* is that partition's state in `Order`. If a client sends two messages to A and then one to B, it has two
runs. B's follower gets a *stop* at the second run's first offset, and waits there until the run in A is applied, or A
counts as stalled.

A message is *forbidden* if its user has no right to publish it. Before MQTT 5, the server cannot refuse a single
message with QoS 1 or 2, and must not lose what it acknowledges. So such messages, and forbidden wills, are stored in a
topic for administrators, which the server never reads.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from zbroker.client.partition_reader import NamedPartition
from zbroker.client.periods import stamps_records
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.runner import RETRY_PAUSE_S
from zbroker.errors import InvalidRecord, ProducerFenced, ZBrokerError
from zbroker.gateways.mqtt.cache import Cache
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.messages import ERROR, TRUE, WILL, record_size
from zbroker.gateways.mqtt.snapshot import Claim, Offsets
from zbroker.gateways.mqtt.store.directory import settings_of
from zbroker.gateways.mqtt.store.follower import Follower
from zbroker.gateways.mqtt.store.forbidden import ForbiddenLog
from zbroker.gateways.mqtt.store.order import Order
from zbroker.gateways.mqtt.store.origins import Origins
from zbroker.gateways.mqtt.store.refused import provide_topic
from zbroker.gateways.mqtt.store.requests import TOPIC_GONE, Requests
from zbroker.gateways.mqtt.store.routing import Routing
from zbroker.gateways.mqtt.store.writer import BATCH_OVERHEAD, Write, Writer
from zbroker.gateways.reading.positions import Position
from zbroker.protocol.messages import ProduceReply, Topic
from zbroker.shared.mqtt.routes import routed_topics
from zbroker.shared.refused_topics import original_topic, refused_settings, refused_topic

OPEN_ATTEMPTS = 50
"""How often the server tries to open a new topic for refused messages. The nodes hear of it one after the other."""


class Partition(NamedTuple):
    """A partition that is routed, has a routed topic's refused messages, or still has waiting messages."""

    writer: Writer
    follower: Follower


class Log:
    """The partitions of the active server.

    Attributes:
        partitions: by name.
        origins: who has sent unacknowledged messages, which their records do not say. Limits per sender need that.
        writer_of: by MQTT topic, the writer of the partition that stores its messages.
        size: the bytes of the records that are not acknowledged yet.
        acknowledged_at: when the last batch was acknowledged, by the wall clock.
    """

    def __init__(self, requests: Requests, claim: Claim, routing: Routing, topics: list[Topic]) -> None:
        self.requests = requests
        self.claim = claim
        self.routing = routing
        self.partitions: dict[str, Partition] = {}
        self.size = 0
        self.acknowledged_at = 0
        self.origins = Origins()
        self.forbidden = ForbiddenLog(
            requests, self._unfenced_writer, lambda: self.record_max + BATCH_OVERHEAD, self._on_done
        )
        self._order = Order(requests.tasks.host)
        self._writers: dict[str, list[Writer]] = {}
        self.writer_of: Cache[bytes, Writer] = Cache(self._find_writer, lambda mqtt_topic, _writer: len(mqtt_topic))
        self._waiting_for_room: list[Callable[[], None]] = []
        self._topics: dict[str, Topic] = {}
        self._set_aside_for: dict[str, list[Write]] = {}
        """By routed topic, the refused messages that wait until their topic is open."""
        for topic in topics:
            self._add(topic, self._new_partitions(topic))

    def _new_partitions(self, topic: Topic) -> list[Partition]:
        return [self._new_partition(topic, number) for number in range(len(topic.partitions))]

    def _new_partition(self, topic: Topic, number: int) -> Partition:
        writer = Writer(self.requests, NamedPartition.of(topic, number), self.claim, 0)
        follower = Follower(self.requests, writer, self.claim.producer_id, self._order)
        writer.on_committed = partial(self._on_committed, follower)
        writer.on_refused = partial(self._on_refused, follower, topic.name)
        follower.on_done = self._on_done
        return Partition(writer, follower)

    def _unfenced_writer(self, partition: NamedPartition, producer_id: int) -> Writer:
        """Returns a writer for forbidden messages. A replaced server may still write these, since none is delivered."""
        return Writer(self.requests, partition, replace(self.claim, producer_id=producer_id, generation=0), 0)

    def _add(self, topic: Topic, partitions: list[Partition]) -> None:
        self._writers[topic.name] = [partition.writer for partition in partitions]
        self.partitions.update({partition.writer.partition.name: partition for partition in partitions})
        self.update(topic)

    def update(self, topic: Topic) -> None:
        """Takes the settings of a topic."""
        self._topics[topic.name] = topic
        for writer in self._writers.get(topic.name, ()):
            writer.max_batch = settings_of(topic).max_batch
            self.partitions[writer.partition.name].follower.has_append_times = stamps_records(topic)

    @property
    def record_max(self) -> int:
        """The size of the largest record that any routed topic takes."""
        return max(self._writers[topic][0].record_max for topic in routed_topics(self.routing.routes))

    def applied(self) -> Offsets:
        """Returns the offsets below which all records are applied."""
        return {name: partition.follower.offset for name, partition in self.partitions.items()}

    def written(self) -> Offsets:
        """Returns the offset in each partition at which the last batch that the server knows to be committed ends."""
        return {name: partition.writer.end for name, partition in self.partitions.items()}

    def is_stalled(self) -> bool:
        """Returns whether a commit takes long, or has just taken long."""
        return any(partition.writer.is_stalled() for partition in self.partitions.values())

    def _find_writer(self, mqtt_topic: bytes) -> Writer:
        writers = self._writers[self.routing.topic_of[mqtt_topic]]
        return writers[partition_of(mqtt_topic, len(writers))]

    def append(self, writer: Writer, write: Write, sender: bytes = b"") -> None:
        """Has a message written. Subscribers get it after the earlier messages of `sender`, a session's key."""
        if sender:
            run = self._order.latest.get(hash(sender))
            if run is None or run.track is not writer.track:
                run = self._order.begin_run(hash(sender), writer.track)
            run.uncommitted += 1
            write.run = run
        self.size += write.size
        writer.append(write)

    def append_forbidden(self, write: Write) -> None:
        """Has a forbidden message written to the administrators' topic, from which no subscriber gets it."""
        self.size += write.size
        self.forbidden.append(write)

    def after_commit(self, action: Callable[[], None]) -> None:
        """Calls a function once, when `size` has fallen."""
        self._waiting_for_room.append(action)

    def _on_committed(self, follower: Follower, writes: list[Write], reply: ProduceReply) -> None:
        self.requests.events.received += len(writes)
        for end, write in enumerate(writes, reply.base_offset + 1):
            if (run := write.run) is not None:
                if run.earlier is not None and not run.end:  # the first committed record of a run that follows another
                    self._order.add_stop(end - 1, run)
                run.uncommitted -= 1
                run.end = end
            if write.on_commit is not None:
                write.on_commit()
        follower.on_committed(writes, reply)

    def _on_done(self, writes: list[Write]) -> None:
        self.acknowledged_at = self.requests.tasks.host.wall_clock()
        self.origins.forget(writes)
        for write in writes:
            self.size -= write.size
            write.is_done = True
            write.on_done(write)
        waiting, self._waiting_for_room = self._waiting_for_room, []
        for action in waiting:
            action()

    def _on_refused(self, follower: Follower, topic: str, write: Write, error: ZBrokerError) -> None:
        if (run := write.run) is not None:
            write.run = None
            run.uncommitted -= 1
            # This unlinks the earlier runs that are over. Followers do that when they reach a stop, but refused
            # messages get no stop, so the chain of a client whose messages are all refused would grow for ever.
            run.find_awaited()
        if isinstance(error, InvalidRecord) and topic == original_topic(topic):
            self._set_aside(topic, write, str(error))
        else:
            self._fail([write], str(error))
        follower.resume()

    def _fail(self, writes: list[Write], error: str) -> None:
        for write in writes:
            write.error = error
        self._on_done(writes)

    def _set_aside(self, topic: str, write: Write, cause: str) -> None:
        """Keeps a message that does not fit its topic's schema. Only a will still reaches subscribers."""
        name = refused_topic(topic)
        sentence = f"an MQTT message for {shown(write.key)} is set aside in the topic {name}: {cause}"
        self.requests.events.on_dropped("schema", write.key, sentence, count=0 if write.is_will else 1)
        self.size -= write.size
        write.headers += ((ERROR, cause.encode()), (WILL, TRUE)) if write.is_will else ((ERROR, cause.encode()),)
        write.size = record_size(write.key, write.value, write.headers)
        self.size += write.size
        if name in self._writers:
            self._append_refused(name, write)
        elif topic in self._set_aside_for:
            self._set_aside_for[topic].append(write)
        else:
            self._set_aside_for[topic] = [write]
            self.requests.tasks.spawn(self._write_set_aside(topic))

    def _append_refused(self, name: str, write: Write) -> None:
        writers = self._writers[name]
        writers[partition_of(write.key, len(writers))].append(write)

    async def _write_set_aside(self, topic: str) -> None:
        """Writes the waiting messages. If their topic cannot be opened, they fail, and so are not acknowledged."""
        name = refused_topic(topic)
        for attempts_left in reversed(range(OPEN_ATTEMPTS)):
            try:
                await self._open_refused(topic)
                break
            except ProducerFenced:
                raise
            except ZBrokerError as error:
                if not (attempts_left and isinstance(error, TOPIC_GONE)):
                    cause = f"it does not fit the schema of the topic {topic}, and {name} cannot keep it: {error}"
                    self._fail(self._set_aside_for.pop(topic), cause)
                    return
            await self.requests.tasks.sleep(RETRY_PAUSE_S)
        for write in self._set_aside_for.pop(topic):
            self._append_refused(name, write)

    async def _open_refused(self, topic: str) -> None:
        refused = await provide_topic(
            self.requests, refused_topic(topic), refused_settings(self._topics[topic].settings)
        )
        partitions = self._new_partitions(refused)
        for writer, follower in partitions:
            await writer.fence()
            follower.begin_at(Position(writer.end))
            follower.on_records = self.partitions[self._writers[topic][0].partition.name].follower.on_records
        self._add(refused, partitions)
        for writer, follower in partitions:
            self.requests.tasks.spawn(writer.run())
            self.requests.tasks.spawn(follower.run())
