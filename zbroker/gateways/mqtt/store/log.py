"""All routed partitions together: where a message is written, and what becomes of one that its topic refuses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from zbroker.client.periods import stamps_records
from zbroker.client.producer.partitioner import partition_of
from zbroker.errors import InvalidRecord, ZBrokerError
from zbroker.gateways.mqtt.cache import Cache
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.messages import ERROR, TRUE, WILL, record_size
from zbroker.gateways.mqtt.snapshot import Claim, Offsets
from zbroker.gateways.mqtt.store.directory import settings_of
from zbroker.gateways.mqtt.store.follower import Follower
from zbroker.gateways.mqtt.store.order import Order
from zbroker.gateways.mqtt.store.origins import Origins
from zbroker.gateways.mqtt.store.requests import NamedPartition, Requests
from zbroker.gateways.mqtt.store.routing import Routing
from zbroker.gateways.mqtt.store.writer import Write, Writer
from zbroker.gateways.mqtt.tasks import Resignation
from zbroker.protocol.messages import ProduceReply, Topic
from zbroker.shared.mqtt.routes import DEFAULT_TOPIC, routed_topics


class Partition(NamedTuple):
    """A partition that is routed, or was routed and still has waiting messages."""

    writer: Writer
    follower: Follower


class Log:
    """The partitions of the active server.

    Attributes:
        partitions: by name.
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
        self._order = Order(requests.tasks.host)
        self._writers: dict[str, list[Writer]] = {}
        self.writer_of: Cache[bytes, Writer] = Cache(self._find_writer, lambda mqtt_topic, _writer: len(mqtt_topic))
        self._waiting_for_room: list[Callable[[], None]] = []
        for topic in topics:
            self._writers[topic.name] = [self._open(topic, number, claim) for number in range(len(topic.partitions))]
            self.update(topic)

    def _open(self, topic: Topic, number: int, claim: Claim) -> Writer:
        writer = Writer(self.requests, NamedPartition(topic.name, topic.topic_id, number), claim, 0)
        follower = Follower(self.requests, writer, claim.producer_id, self._order)
        writer.on_committed = partial(self._on_committed, follower)
        writer.on_refused = partial(self._on_refused, follower, topic.name)
        follower.on_done = self._on_done
        self.partitions[writer.place.name] = Partition(writer, follower)
        return writer

    def update(self, topic: Topic) -> None:
        """Takes the settings of a topic."""
        for writer in self._writers.get(topic.name, ()):
            writer.max_batch = settings_of(topic).max_batch
            self.partitions[writer.place.name].follower.has_append_times = stamps_records(topic)

    @property
    def record_max(self) -> int:
        """The size of the largest record that any routed topic takes."""
        return max(self._writers[topic][0].record_max for topic in routed_topics(self.routing.routes))

    def applied(self) -> Offsets:
        """Returns the offsets below which all records are applied."""
        return {name: partition.follower.offset for name, partition in self.partitions.items()}

    def written(self) -> Offsets:
        """Returns the offsets below which the server knows of all its records."""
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

    def after_commit(self, action: Callable[[], None]) -> None:
        """Calls a function once, when `size` has fallen."""
        self._waiting_for_room.append(action)

    def _on_committed(self, follower: Follower, writes: list[Write], reply: ProduceReply) -> None:
        self.requests.events.received += len(writes)
        for end, write in enumerate(writes, reply.base_offset + 1):
            if (run := write.run) is not None:
                if run.earlier is not None and not run.end:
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
            run.find_awaited()  # or a client whose messages are all refused would leave an endless chain of runs
        if not isinstance(error, InvalidRecord):
            write.error = str(error)
            self._on_done([write])
        elif topic == DEFAULT_TOPIC:
            raise Resignation(f"the topic {DEFAULT_TOPIC} has got a schema")
        else:
            self._set_aside(write, str(error))
        follower.resume()

    def _set_aside(self, write: Write, cause: str) -> None:
        """Writes a message that does not fit its topic's schema to `mqtt`. There, only a will reaches subscribers."""
        sentence = f"an MQTT message for {shown(write.key)} is set aside in the topic {DEFAULT_TOPIC}: {cause}"
        self.requests.events.on_dropped("schema", write.key, sentence, count=0 if write.is_will else 1)
        self.size -= write.size
        write.headers += ((ERROR, cause.encode()), (WILL, TRUE)) if write.is_will else ((ERROR, cause.encode()),)
        write.size = record_size(write.key, write.value, write.headers)
        writers = self._writers[DEFAULT_TOPIC]
        self.append(writers[partition_of(write.key, len(writers))], write)
