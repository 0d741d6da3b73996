"""A producer's core against a partition that behaves as the broker's, over a network and a clock of the test's own."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from zbroker.base.units import Address
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import Disconnect, NetworkClient, Transmit
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.delivery import Delivery
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.client.producer.sender import SenderSettings
from zbroker.core.log.producer_state import ProducerStates
from zbroker.errors import MessageTooLarge, ZBrokerError
from zbroker.protocol import frames, messages
from zbroker.protocol.batch import decode_records, read_header, stamp, validate_batch

TOPIC, TOPIC_ID = "t", "0" * 31 + "1"
NODE = Address("10.0.0.1", 5550)


class BrokerPartition:
    """The log of one partition, with the broker's own producer table."""

    def __init__(self, batch_max: int = 1 << 20) -> None:
        self.table = ProducerStates(10**12)
        self.values: list[bytes | None] = []
        self.keys: list[bytes | None] = []
        self.batch_max = batch_max
        self.epoch = 0

    def produce(self, body: Any) -> messages.ProduceReply:
        header = validate_batch(bytes(body), max_length=self.batch_max)
        duplicate = self.table.check(header)
        if duplicate is not None:
            return messages.ProduceReply(
                base_offset=duplicate.base_offset,
                leader_epoch=duplicate.leader_epoch,
                duplicate=True,
                durability="flushed",
            )
        base = len(self.values)
        batch = bytearray(body)
        stamp(batch, base_offset=base, append_time=base, run_time=base, leader_epoch=self.epoch)
        header = read_header(batch)
        self.table.append(header)
        self.table.written_offset = header.next_offset
        for record in decode_records(batch, 0, header):
            assert record is not None
            self.keys.append(record[1])
            self.values.append(record[2])
        return messages.ProduceReply(base_offset=base, durability="flushed", append_time=base, leader_epoch=self.epoch)


class SenderHarness:
    """Time, a cluster of one node, and requests and replies under way.

    `fate(request)` says what happens to a request: "ok", "lost" (never arrives), "deaf" (arrives, the reply does not),
    "late" (arrives only when `deliver_late` is called) or an error to answer with.
    """

    def __init__(
        self, partitions: int = 1, *, seed: int = 0, acks: Any = "all", delivery_timeout: float = 30.0,
        batch_bytes: int = 2000, linger: float = 0.0, codec: int = 0, known: bool = True, request_timeout: float = 1.0,
        batch_max: int = 1 << 20, buffer_bytes: int = 1 << 20, transactional_id: str = "", expedites_lone: bool = False,
    ) -> None:  # fmt: skip
        self.now = 100.0
        self.random = random.Random(seed)
        self.partitions = [BrokerPartition(batch_max) for _ in range(partitions)]
        self.topic_id = TOPIC_ID
        self.ancestors: tuple[messages.Ancestor, ...] = ()
        self.exists = known
        self.leader: str | None = "n1"
        self.fate: Callable[[Any], Any] = lambda _request: "ok"
        self.delay: Callable[[], float] = lambda: 0.001
        self.accumulator = Accumulator(
            batch_bytes=batch_bytes, buffer_bytes=buffer_bytes, linger=linger, delivery_timeout=delivery_timeout,
            record_max=1 << 20, clock=lambda: self.now, wall_clock=lambda: 1_700_000_000 + self.now,
            expedites_lone=expedites_lone,
        )  # fmt: skip
        self.network = NetworkClient()
        random_float = self.random.random
        self.metadata = MetadataCache((NODE,), self.network, random_float, follow_changes=False)
        settings = SenderSettings(acks, codec, request_timeout, transactional_id)
        self.sender = ProducerLoop(settings, self.accumulator, self.network, self.metadata, random_float)
        self.accumulator.on_unreported = lambda *_: None  # the tests ask for outcomes, or not
        self.in_flight: list[tuple[float, int, str, Any]] = []
        self.late: list[tuple[bytes, Any]] = []
        self.sent: list[tuple[messages.Produce, bytes]] = []
        self.connection = 0
        self._number = 0
        self._last_arrival: dict[tuple[str, int], float] = {}
        self._producer_ids = 100
        self.deliveries: list[tuple[bytes, Delivery]] = []

    def send(self, value: bytes, key: bytes | None = None, **options: Any) -> Delivery:
        delivery = self.accumulator.append(
            TOPIC, value, key, options.get("partition"), options.get("timestamp"), options.get("headers", ()),
            options.get("on_delivery"), block=0,
        )  # fmt: skip
        self.deliveries.append((value, delivery))
        return delivery

    def interrupt_after(self, method: str, application: Callable[[], Any]) -> None:
        """Runs `application`, as another thread may, whenever the client's thread leaves an accumulator's method."""
        original = getattr(self.accumulator, method)

        def interrupted(*arguments: Any) -> Any:
            result = original(*arguments)
            application()
            return result

        setattr(self.accumulator, method, interrupted)

    def step(self) -> float | None:
        """One turn of the client's thread, without the passing of time."""
        self.network.expire_requests(self.now)
        wake_at = self.sender.step(self.now)
        refresh_at = self.metadata.step(self.now)
        for effect in self.network.take_effects():
            if isinstance(effect, Transmit):
                self._transmit(effect)
            elif isinstance(effect, Disconnect):
                self.connection += 1
        self.sender.after_step()
        found = [t for t in (wake_at, refresh_at, self.network.next_deadline()) if t is not None]
        return min(found) if found else None

    def run(self, until: float = 1e9, steps: int = 100_000) -> None:
        """Lets time pass until nothing is left to do, or to `until`."""
        for _ in range(steps):
            wake_at = self.step()
            if not self.accumulator.incomplete:
                return
            times = [event[0] for event in self.in_flight]
            if wake_at is not None:
                times.append(max(wake_at, self.now))
            assert times, "nothing is under way and nothing is due: the producer is stuck"
            following = min(times)
            if following > until:
                self.now = until
                return
            self.now = max(self.now, following)
            self._arrivals()
        raise AssertionError("the producer goes round and round")

    def lose_connection(self) -> None:
        """The connection breaks: what is under way arrives or not, but no answer comes back."""
        self.connection += 1
        self.in_flight = [event for event in self.in_flight if event[2] == "request"]
        self.network.on_disconnect(NODE, "the connection was lost", self.now)

    def deliver_late(self) -> None:
        """What was held up on its way reaches the broker now; nobody hears the answers."""
        late, self.late = self.late, []
        for head, body in late:
            self._answer(frames.decode_request(head), body)

    def _transmit(self, effect: Transmit) -> None:
        request = frames.decode_request(effect.head)
        body = None if effect.body is None else bytes(effect.body)
        if effect.oneway:
            self.network.on_sent(effect.oneway, self.now)
        if isinstance(request, messages.Produce):
            assert body is not None
            self.sent.append((request, body))
        fate = self.fate(request)
        if fate == "lost":
            return
        if fate == "late":
            self.late.append((effect.head, body))
            return
        self._put_under_way("request", self.connection, (effect.head, body, fate, self.connection))

    def _put_under_way(self, kind: str, connection: int, content: Any) -> None:
        """Sends something: on one connection, and in one direction, nothing overtakes what was sent before it."""
        self._number += 1
        at = max(self.now + self.delay(), self._last_arrival.get((kind, connection), 0.0))
        self._last_arrival[kind, connection] = at
        self.in_flight.append((at, self._number, kind, content))

    def _arrivals(self) -> None:
        while self.in_flight:
            self.in_flight.sort(key=lambda event: event[:2])
            at, _, kind, content = self.in_flight[0]
            if at > self.now:
                return
            self.in_flight.pop(0)
            if kind == "reply":
                reply, connection = content
                if connection == self.connection:
                    self.network.on_reply(NODE, reply, None, self.now)
                continue
            head, body, fate, connection = content
            reply = self._answer(frames.decode_request(head), body, fate)
            if fate != "deaf" and reply is not None:
                self._put_under_way("reply", connection, (reply, connection))

    def _answer(self, request: Any, body: Any, fate: Any = "ok") -> Any:
        try:
            if isinstance(fate, ZBrokerError):
                raise fate
            reply = self._handle(request, body)
        except ZBrokerError as error:
            return frames.to_error_reply(error, request.id)
        reply.id = request.id
        if isinstance(request, messages.Produce) and request.acks == "none":
            return None
        return frames.decode_reply(frames.encode(reply))

    def _handle(self, request: Any, body: Any) -> Any:
        if isinstance(request, messages.Metadata):
            return self._metadata()
        if isinstance(request, messages.InitProducerId):
            self._producer_ids += 1
            return messages.InitProducerIdReply(producer_id=self._producer_ids)
        assert isinstance(request, messages.Produce)
        if len(body) > self.partitions[request.partition].batch_max:
            raise MessageTooLarge("too large")
        return self.partitions[request.partition].produce(body)

    def _metadata(self) -> messages.MetadataReply:
        topic = messages.Topic(name=TOPIC, error="unknown_topic")
        if self.exists:
            topic = messages.Topic(
                name=TOPIC, topic_id=self.topic_id, ancestors=self.ancestors,
                partitions=[
                    messages.Partition(partition=n, leader=self.leader, leader_epoch=p.epoch)
                    for n, p in enumerate(self.partitions)
                ],
            )  # fmt: skip
        return messages.MetadataReply(
            cluster_id="c",
            metadata_offset=1,
            nodes=[messages.Node(name="n1", host=NODE.host, port=NODE.port)],
            topics=[topic],
        )

    def check(self) -> None:
        """Every acknowledged record is in the log once, at its offset, in order; a failed one as its error says."""
        for number, partition in enumerate(self.partitions):
            acknowledged = []
            for value, delivery in self.deliveries:
                batch, _ = delivery._locate()
                if not batch.done or batch.partition != number:
                    continue
                count = partition.values.count(value)
                if batch.error is None:
                    metadata = delivery.result(0)
                    assert partition.values[metadata.offset] == value
                    assert count == 1, f"{value[:12]!r} is in the log {count} times"
                    acknowledged.append(metadata.offset)
                elif batch.error.outcome_unknown:
                    assert count <= 1, f"{value[:12]!r} is in the log {count} times"
                else:
                    assert count == 0, f"{value[:12]!r} failed for certain, and is in the log"
            assert acknowledged == sorted(acknowledged)
            assert len(partition.values) == len(set(partition.values))


def outcome(delivery: Delivery) -> Any:
    """The metadata or the error of a delivery that is done."""
    error = delivery.exception(0)
    return delivery.result(0) if error is None else error
