"""Provides the clients of a simulated cluster: producers, consumers, an admin, and a prober.

Producers and consumers run the pure cores of the real clients, and this module simulates the sockets and the clock
around them. What they send and receive goes into a `History`, which a test checks for lost, doubled or reordered
records.

A real client soon finds the new leader, so it rarely tests what a former leader answers. A `Prober` therefore builds
its own requests, and sends them to random nodes, like a client that has missed every change of leader. Its records have
no sequence numbers.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from zbroker.base.units import Address
from zbroker.client.consumer.consumer_settings import (
    ConsumerSettings,
    StartPosition,
)
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.partition_fetcher import PartitionFetcher
from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.client.network.loop_handler import SendOutcome
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import (
    Body,
    Disconnect,
    InFlightRequest,
    NetworkClient,
    ReplyOrError,
    SubjectSubscription,
    Transmit,
)
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.client.producer.sender import SenderSettings
from zbroker.client.records import Headers, RecordMetadata, TopicPartition
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import (
    Diverged,
    OffsetOutOfRange,
    ServersUnreachable,
    TopicChanged,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol import frames as wire
from zbroker.protocol import messages
from zbroker.protocol.batch import decode_records, encode_batch, iter_batches
from zbroker.testing.simulator.cluster import BASE_PORT, CLUSTER_KEY, USER_KEY, SimulatedCluster
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.history import History, Poll, ReportedEnd, Send
from zbroker.testing.simulator.timeline import MS, SECOND

REQUEST_TIMEOUT = 1.5
"""Seconds within which a node has to answer."""
DELIVERY_TIMEOUT = 8.0
"""Seconds after which a producer gives up on a record."""


class SimulatedClient:
    """The base class of simulated clients. It runs a real client's logic with simulated sockets and time.

    Attributes:
        network: the network state, as in a real client.
        metadata: the metadata cache, as in a real client.
        connections: how often the socket to each node was opened. Replies to an earlier socket are dropped.
    """

    def __init__(self, name: str, cluster: SimulatedCluster) -> None:
        self.name = name
        self.key = cluster.client_key
        self.cluster = cluster
        self.rng = random.Random(f"{cluster.seed} {name}")
        self.network = NetworkClient()
        self.network.has_key = cluster.keys
        self.addresses = {machine.name: Address(machine.host, BASE_PORT) for machine in cluster.machines.values()}
        self.nodes = {address: node for node, address in self.addresses.items()}
        servers = self.rng.sample(list(self.nodes), len(self.nodes))
        self.metadata = MetadataCache(servers, self.network, self.rng.random)
        self.connections = dict.fromkeys(self.addresses, 0)
        self.stopped = False
        self._subscriptions: dict[str, dict[bytes, None]] = {}
        self._turn_at = -1
        cluster.clients[name] = self
        cluster.timeline.after(self.rng.randrange(20 * MS), self.run_once)

    @property
    def now(self) -> float:
        """The time of the client's monotonic clock, in seconds."""
        return self.cluster.timeline.now / SECOND

    # The core's turn ---

    def step(self) -> float | None:
        """Runs the client's core once. Returns the time of the next step, or None if no step is scheduled."""
        return None

    def on_push(self, push: messages.Push, body: bytes | None) -> None:
        """Handles a message that a node has pushed: either a batch of records or a beacon.

        A beacon contains no records. It reports where the partition ends.
        """

    def run_once(self) -> None:
        """Runs one iteration of the client's loop."""
        if self.stopped:
            return
        self.network.expire_requests(self.now)
        wanted = [self.step(), self.metadata.step(self.now)]
        for effect in self.network.take_effects():
            self._apply_effect(effect)
        wanted.append(self.network.next_deadline())
        times = [time for time in wanted if time is not None]
        if times:
            self._wake(max(int(min(times) * SECOND), self.cluster.timeline.now + 100))

    def wake_soon(self) -> None:
        """Schedules an iteration of the client's loop."""
        self._wake(self.cluster.timeline.now + 10)

    def _wake(self, at: int) -> None:
        if self._turn_at < self.cluster.timeline.now or at < self._turn_at:
            self._turn_at = at
            self.cluster.timeline.at(at, lambda: self._woken(at))

    def _woken(self, at: int) -> None:
        if at == self._turn_at:
            self._turn_at = -1
            self.run_once()

    def stop(self) -> None:
        """Stops the client immediately."""
        self.stopped = True

    # Sockets ---

    def _apply_effect(self, effect: Transmit | Disconnect | SubjectSubscription) -> None:
        node = self.nodes[effect.address]
        if isinstance(effect, Transmit):
            frames = [effect.head] if effect.body is None else [effect.head, bytes(effect.body)]
            self.send(node, frames)
            if effect.oneway:
                self.network.on_sent(effect.oneway, self.now)
        elif isinstance(effect, Disconnect):
            self._reopen(node)
        else:
            subjects = self._subscriptions.setdefault(node, {})
            if effect.action == "add":
                subjects[effect.subject] = None
            elif effect.action == "drop":
                subjects.pop(effect.subject, None)
            self._subscribe(node, effect.subject, effect.action != "drop")

    def send(self, node: str, frames: list[bytes]) -> None:
        """Sends a request."""
        route = f"{self.name}#{self.connections[node]}".encode()
        self.cluster.network.send(self.name, node, "request", (route, frames), sum(map(len, frames)))

    def _reopen(self, node: str) -> None:
        self.connections[node] += 1
        self.cluster.network.forget_waiting(self.name, node)
        self.connection_made(node)

    def _subscribe(self, node: str, subject: bytes, wanted: bool) -> None:
        self.cluster.network.send(self.name, node, "subscribe", (subject, wanted))

    def connection_made(self, node: str) -> None:
        """Handles a new connection to a node."""
        for subject in self._subscriptions.get(node, ()):
            self._subscribe(node, subject, True)

    def connection_lost(self, node: str) -> None:
        """Handles the loss of the connection to a node."""
        self.connections[node] += 1
        self.network.on_disconnect(self.addresses[node], "the connection was lost", self.now)
        self.wake_soon()

    def receive(self, node: str, lane: str, content: Any) -> None:
        """Handles a message from a node."""
        if self.stopped:
            return
        if lane == "reply":
            route, head, body = content
            if route == f"{self.name}#{self.connections[node]}".encode():
                self.on_reply(node, wire.decode_reply(head), body)
        else:
            subject, head, body = content
            if subject not in self._subscriptions.get(node, ()):
                return
            if subject == wire.CLUSTER_SUBJECT:
                self.metadata.on_change(wire.decode_cluster_change(head), self.now)
            else:
                self.on_push(wire.decode_push(head), body)
        self.wake_soon()

    def on_reply(self, node: str, reply: messages.Reply, body: bytes | None) -> None:
        """Handles a reply from a node."""
        self.network.on_reply(self.addresses[node], reply, body, self.now)


class FallibleClient(SimulatedClient):
    """A client whose process can crash and freeze."""

    def __init__(self, name: str, cluster: SimulatedCluster) -> None:
        super().__init__(name, cluster)
        self.is_frozen = False
        self._backlog: deque[tuple[str, str, Any]] = deque()

    def crash(self) -> None:
        """Ends the process at once."""
        self.cluster.trace.note(self.name, "crashes")
        self.stop()

    def freeze(self) -> None:
        """Stops the process where it is. Its connections stay open."""
        if not self.stopped:
            self.cluster.trace.note(self.name, "frozen")
            self.is_frozen = True

    def thaw(self) -> None:
        """Lets the process go on, with the messages that waited."""
        if self.is_frozen and not self.stopped:
            self.cluster.trace.note(self.name, "thawed")
            self.is_frozen = False
            self.on_thaw(self._read_backlog)
            self.wake_soon()

    def on_thaw(self, read_backlog: Callable[[], None]) -> None:
        """Is called at a thaw. A subclass may let its application act before it reads the messages that waited."""
        read_backlog()

    def _read_backlog(self) -> None:
        while self._backlog:
            super().receive(*self._backlog.popleft())

    def run_once(self) -> None:
        """See `SimulatedClient`."""
        if not self.is_frozen:
            super().run_once()

    def receive(self, node: str, lane: str, content: Any) -> None:
        """See `cluster.Client`."""
        if self.is_frozen:
            self._backlog.append((node, lane, content))
        else:
            super().receive(node, lane, content)

    def connection_lost(self, node: str) -> None:
        """See `cluster.Client`."""
        if self.is_frozen:
            self.connections[node] += 1  # its sockets see that for it; the core hears of it by a timeout
        else:
            super().connection_lost(node)


class SimulatedProducer(SimulatedClient):
    """A simulated application that sends unique values to all partitions of its topics.

    It runs the same core code as the real `Producer`.

    Attributes:
        interval: the minimum and maximum time between two sends, in microseconds.
        sending: whether it sends records automatically.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        history: History,
        topics: dict[str, int],
        *,
        acks: str = "all",
        interval: tuple[int, int] = (5 * MS, 60 * MS),
        size: int = 60,
        linger: float = 0.005,
        expedites_lone: bool = False,
        **settings: Any,
    ) -> None:
        """Creates the producer.

        Args:
            topics: the number of partitions of each topic, by name.
            linger: seconds that a batch waits for more records. With 0, a single record is sent immediately.
            expedites_lone: whether a lone record does not linger, as with the default `linger_ms`.
            **settings: further fields of `SenderSettings`.
        """
        super().__init__(name, cluster)
        self.interruptions = 0.02
        """The probability that a simulated Ctrl-C interrupts a send that runs in the application's own thread."""
        self.history = history
        self.topics = topics
        self.interval = interval
        self.size = size
        self.sending = True
        self.accumulator = Accumulator(
            batch_bytes=1500, buffer_bytes=1 << 20, linger=linger, delivery_timeout=DELIVERY_TIMEOUT,
            record_max=1 << 20, clock=lambda: self.now, wall_clock=lambda: 1_790_000_000 + self.now,
            expedites_lone=expedites_lone,
        )  # fmt: skip
        given = SenderSettings(acks=acks, codec=0, request_timeout=REQUEST_TIMEOUT, **settings)  # type: ignore[arg-type]
        self.sender = ProducerLoop(given, self.accumulator, self.network, self.metadata, self.rng.random)
        self.accumulator.wake = lambda by: self._wake(max(0 if linger else int(by * SECOND), cluster.timeline.now + 10))
        self._acks = acks
        self._order = 0
        self._sends: dict[bytes, Send] = {}
        cluster.timeline.after(self.rng.randrange(50 * MS), self._application)

    def _application(self) -> None:
        if not self.sending or self.stopped:
            return
        topic = self.rng.choice(sorted(self.topics))
        partition = self.rng.randrange(self.topics[topic])  # of all, so that batches have several
        for _ in range(self.rng.choice((1, 1, 1, 2, 6))):
            self.put(topic, partition)
        self.cluster.timeline.after(self.rng.randint(*self.interval), self._application)
        if self.accumulator.linger:
            self.wake_soon()

    def new_value(self, label: str) -> bytes:
        """Returns a record value: `label`, padded with dots to a random length. Pass a unique label."""
        return label.encode().ljust(self.rng.randint(1, self.size), b".")

    def put(self, topic: str, partition: int, key: bytes | None = None, headers: Headers = ()) -> Send:
        """Sends one record."""
        self._order += 1
        value = self.new_value(f"{self.name}:{self._order}")
        sent = Send(
            self.name, "", value, self._order, self.now,
            idempotent=self._acks == "all", ordered=self._acks == "all",
        )  # fmt: skip
        self.history.sends.append(sent)
        try:
            self.accumulator.append(
                topic, value, key, partition, None, headers,
                lambda metadata, error: self._on_delivery(sent, metadata, error), block=0,
            )  # fmt: skip
        except ZBrokerError as error:
            sent.outcome, sent.error, sent.ended = "fail", error.code, self.now
        return sent

    def _on_delivery(self, sent: Send, metadata: RecordMetadata | None, error: ZBrokerError | None) -> None:
        sent.ended = self.now
        if metadata is not None:
            sent.outcome, sent.offset = "ok", metadata.offset
            stream = self.sender.queues[metadata.topic, metadata.partition]
            sent.partition = f"{stream.topic_id}/{metadata.partition}"
        elif error is not None:
            sent.outcome = "unknown" if error.outcome_unknown else "fail"
            sent.error = error.code

    def _send_frames(self, address: Address, head: bytes, body: Body) -> SendOutcome:
        is_interrupted = self.interruptions and self.rng.random() < self.interruptions
        if not is_interrupted or self.rng.random() < 0.5:
            self.send(self.nodes[address], [head, bytes(body or b"")])
        return "refused" if is_interrupted else "sent"

    def run_once(self) -> None:
        """Runs one iteration of the producer's loop."""
        self.sender.reclaim_sockets(self.now)
        super().run_once()
        self.sender.lend_sockets(self._send_frames, self.now)

    def connection_lost(self, node: str) -> None:
        """Handles the loss of the connection to a node."""
        self.sender.reclaim_sockets(self.now)
        super().connection_lost(node)

    def receive(self, node: str, lane: str, content: Any) -> None:
        """Handles a message from a node."""
        self.sender.reclaim_sockets(self.now)
        if self.sender.direct_sender is not None:
            self.wake_soon()  # even if the message is dropped
            if lane == "reply":  # as a real connection has a hello
                self.network.connected.setdefault(self.addresses[node], messages.HelloReply())
        super().receive(node, lane, content)

    def step(self) -> float | None:
        """Runs the producer's core once. Returns the time of the next step, or None."""
        wanted = self.sender.step(self.now)
        self.sender.after_step()
        return wanted

    @property
    def is_idle(self) -> bool:
        """Whether every record is delivered or has failed."""
        return not self.accumulator.incomplete


class SimulatedConsumer(SimulatedClient):
    """A simulated application that reads all partitions of its topics.

    It runs the same core code as the real `Consumer`, and receives both fetched and pushed records.

    Attributes:
        positions: the next offset, by topic and partition.
        errors: the errors that the consumer has reported, except for the expected results of simulated faults.
        is_slow: the probability that the application skips a chance to read.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        history: History,
        topics: tuple[str, ...],
        *,
        start: StartPosition = "earliest",
    ) -> None:
        super().__init__(name, cluster)
        self.history = history
        self.positions: dict[TopicPartition, int] = {}
        self.errors: list[ZBrokerError] = []
        self.is_slow = 0.0
        settings = ConsumerSettings(
            topics=topics, partitions=None, start=start, starts={}, on_out_of_range="earliest", fetch_bytes=4000,
            buffer_bytes=20_000, request_timeout=REQUEST_TIMEOUT, until_end=False,
        )  # fmt: skip
        self.fetcher = Fetcher(settings, self.network, self.metadata, SubscriptionState(), self.rng.random)
        self.fetcher.begin(self.now)
        self._sessions: dict[TopicPartition, int] = {}
        self._pushed = False

    def step(self) -> float | None:
        """Runs the consumer's core once. Returns the time of the next step, or None."""
        wanted = self.fetcher.step(self.now)
        if self.rng.random() >= self.is_slow:
            self._take_ready()
        elif self.fetcher.ready:
            again = self.now + 0.05
            wanted = again if wanted is None else min(wanted, again)
        return wanted

    def on_push(self, push: messages.Push, body: bytes | None) -> None:
        """Handles a message that a node has pushed: either a batch of records or a beacon.

        A beacon contains no records. It reports where the partition ends.
        """
        self.fetcher.on_push(None, push, body, self.now)

    def _take_ready(self) -> None:
        """Takes what is ready, as `Consumer.poll` does."""
        fetcher = self.fetcher
        failed: set[TopicPartition] = set()
        while fetcher.ready:
            item = fetcher.ready.popleft()
            reader = fetcher.partitions.get(item.tp)
            if item.batch is not None:
                self._on_records(item.tp, item.batch, item.position)
            elif item.error is not None:
                failed.add(item.tp)
                self._on_error(item.tp, item.error)
            elif reader is not None:
                self._moved(item.tp, item.position)
        fetcher.buffer.wants_room = False
        if failed:
            fetcher.resume_after_errors(self.now, failed)
            self.wake_soon()

    def _on_records(self, place: TopicPartition, batch: Any, position: int) -> None:
        header, rows = batch.header, []
        records = [record for stored in batch.batches() for record in decode_records(*stored)]
        for offset, record in enumerate(records, header.base_offset):
            if record is not None and offset >= batch.first_offset:
                rows.append((offset, record[2] or b""))
        start = self.positions.get(place)
        if start is None:
            start = batch.first_offset
        if batch.first_offset > start:
            start = self._skipped(place, start, batch.first_offset)
        self._poll(place, start, position, rows)

    def _moved(self, place: TopicPartition, position: int) -> None:
        start = self.positions.get(place, position)
        if position != start:
            self._poll(place, start, position, [])
        self.positions[place] = position

    def _skipped(self, place: TopicPartition, start: int, first: int) -> int:
        """Offsets without records lie between two batches: control batches, or the log's start moved."""
        self._poll(place, start, first, [])
        return first

    def _poll(self, place: TopicPartition, start: int, position: int, rows: list[tuple[int, bytes]]) -> None:
        reader = self.fetcher.partitions[place]
        partition = f"{reader.topic_id}/{place.partition}"
        session = self._sessions.setdefault(place, 0)
        self.history.polls.append(Poll(self.name, partition, session, start, position, rows, self.now))
        self.positions[place] = position

    def _on_error(self, place: TopicPartition, error: ZBrokerError) -> None:
        if place.partition >= 0:
            self._sessions[place] = self._sessions.get(place, 0) + 1
            self.positions.pop(place, None)
        if isinstance(error, Diverged):
            self.positions[place] = error.details["first"]
        self.cluster.trace.note(self.name, f"is told: {error}")
        # These errors are the expected results of simulated faults, such as a long cut of the network.
        if not isinstance(error, TopicChanged | UnknownTopic | OffsetOutOfRange | ServersUnreachable):
            self.errors.append(error)

    @property
    def diverged(self) -> list[Diverged]:
        """The `Diverged` errors so far.

        If one of these errors reports committed records as lost although they were not lost, zbroker has a bug.
        """
        return [error for error in self.errors if isinstance(error, Diverged)]


class LatestConsumer(SimulatedConsumer):
    """A consumer that starts at the latest record while others write.

    However late a node answers, the consumer must not start beyond the end that the log had at its first call. It
    would otherwise miss records that were committed after that call.

    Attributes:
        checks: how many starts of partitions it has checked.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        history: History,
        topics: tuple[str, ...],
        ends: Mapping[str, int],
        is_excused: Callable[[str, int], bool],
    ) -> None:
        """
        Args:
            ends: the end offset of each log, by its folder.
            is_excused: takes a folder and a moment of simulated time. Returns whether the log's leader may not know
                where the log ended then.
        """
        super().__init__(name, cluster, history, topics, start="latest")
        self.checks = 0
        self._ends = dict(ends)
        self._is_excused = is_excused
        self._began = cluster.timeline.now
        self.fetcher.context.on_start_found = self._started

    def _started(self, reader: PartitionFetcher) -> None:
        self.checks += 1
        folder = partition_folder(reader.topic_id, reader.tp.partition)
        end, position = self._ends.get(folder, 0), reader.merger.position
        if position > end and not self._is_excused(folder, self._began):
            raise InvariantViolated(
                f"latest-misses-nothing: {self.name} begins at {position} of {folder}, which ended at {end} at its "
                "first call"
            )


class Prober(SimulatedClient):
    """Sends requests to any node, whether it leads or not.

    Attributes:
        partitions: (topic, topic id, number) of what it asks about.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        history: History,
        *,
        interval: tuple[int, int] = (10 * MS, 150 * MS),
    ) -> None:
        super().__init__(name, cluster)
        self.history = history
        self.interval = interval
        self.partitions: list[tuple[str, str, int]] = []
        self.probing = True
        self._order = 0
        self._reads: dict[str, tuple[int, int]] = {}
        self._ends: dict[str, int] = {}
        """The highest end offset that a node has named, by partition."""
        cluster.timeline.after(self.rng.randint(*interval), self._application)

    def _application(self) -> None:
        if self.probing and not self.stopped:
            if self.partitions:
                self._probe()
            self.cluster.timeline.after(self.rng.randint(*self.interval), self._application)
            self.wake_soon()

    def _probe(self) -> None:
        place = self.rng.choice(self.partitions)
        node = self.rng.choice(self.cluster.names)
        kind = self.rng.choice(("fetch", "fetch", "go on", "ends", "produce", "produce"))
        if kind == "produce":
            self.produce(node, place)
        elif kind == "ends":
            self.query_end(node, place)
        elif kind == "go on":
            self.fetch_from_stored_offset(node, place)
        else:
            self.fetch(node, place)

    def produce(self, node: str, place: tuple[str, str, int], acks: Any = "all") -> Send:
        """Sends one record without a sequence number, to a node that may not lead."""
        topic, topic_id, number = place
        self._order += 1
        value = f"{self.name}:{self._order}".encode()
        partition = f"{topic_id}/{number}"
        sent = Send(self.name, partition, value, self._order, self.now, ordered=False)
        self.history.sends.append(sent)
        now = int(self.now * 1000)
        data = encode_batch([(0, None, value, ())], base_timestamp=now, max_timestamp=now)

        def answered(_call: InFlightRequest, outcome: ReplyOrError, _body: Any, at: float) -> None:
            sent.ended = at
            if isinstance(outcome, messages.ProduceReply):
                sent.outcome, sent.offset = "ok", outcome.base_offset
            elif isinstance(outcome, ZBrokerError):
                sent.outcome = "unknown" if outcome.outcome_unknown else "fail"
                sent.error = outcome.code

        request = messages.Produce(topic=topic, topic_id=topic_id, partition=number, acks=acks, timeout=2000)
        self._request(node, request, answered, body=data)
        return sent

    def query_end(self, node: str, place: tuple[str, str, int]) -> None:
        """Asks for the partition's end offset, which only its leader may answer."""
        topic, topic_id, number = place
        began = self.now

        def answered(_call: InFlightRequest, outcome: ReplyOrError, _body: Any, at: float) -> None:
            if isinstance(outcome, messages.ListOffsetsReply):
                self.history.reported_ends.append(
                    ReportedEnd(self.name, f"{topic_id}/{number}", node, began, at, outcome.offset)
                )

        request = messages.ListOffsets(topic=topic, topic_id=topic_id, partition=number, at="latest")
        self._request(node, request, answered)

    def fetch_from_stored_offset(self, node: str, place: tuple[str, str, int]) -> None:
        """Reads from an offset that was stored without its epoch, or from one far beyond the end."""
        _, topic_id, number = place
        beyond = self.rng.choice((0, 0, 10_000))
        self.fetch(node, place, self._ends.get(f"{topic_id}/{number}", 0) + beyond)

    def fetch(self, node: str, place: tuple[str, str, int], offset: int | None = None) -> None:
        """Reads from an offset, with the epoch of the record before it where that is known."""
        topic, topic_id, number = place
        partition = f"{topic_id}/{number}"
        known, epoch = self._reads.get(partition, (0, -1))
        if offset is None:
            if self.rng.random() < 0.3:
                known, epoch = self.rng.randint(0, known + 1), -1
        else:
            known, epoch = offset, -1
        request = messages.Fetch(
            topic=topic,
            topic_id=topic_id,
            partition=number,
            offset=known,
            last_fetched_epoch=epoch,
            max_bytes=2000,
        )

        def answered(_call: InFlightRequest, outcome: ReplyOrError, body: Any, at: float) -> None:
            if isinstance(outcome, messages.FetchReply):
                self._read(partition, known, outcome, body or b"", at)

        self._request(node, request, answered)

    def _read(self, partition: str, offset: int, reply: messages.FetchReply, chunk: bytes, at: float) -> None:
        rows = read_values(chunk, offset, reply.next_offset)
        self._order += 1
        poll = Poll(self.name, partition, self._order, offset, max(reply.next_offset, offset), rows, at)
        self.history.polls.append(poll)
        self._ends[partition] = max(self._ends.get(partition, 0), reply.high_watermark)
        if reply.next_offset > self._reads.get(partition, (0, -1))[0]:
            self._reads[partition] = (reply.next_offset, reply.last_fetched_epoch)

    def _request(self, node: str, message: messages.Request, answered: Callable[..., None], body: Any = None) -> None:
        self.network.send(
            self.addresses[node], message, answered, now=self.now, timeout=REQUEST_TIMEOUT + 1.0, body=body,
        )  # fmt: skip


class SimulatedAdmin(SimulatedClient):
    """A simulated admin client. It retries each request after a retriable error or an unknown outcome."""

    def __init__(self, name: str, cluster: SimulatedCluster) -> None:
        super().__init__(name, cluster)
        self.key = CLUSTER_KEY if cluster.keys else ""
        self._numbers = 0

    def request(
        self,
        message: messages.Request,
        done: Callable[[messages.Reply | ZBrokerError], None],
        *,
        patience: float = 60.0,
        node: str | None = None,
    ) -> None:
        """Sends a request to `node` or to a random node, and retries after a retriable error or an unknown outcome.

        Args:
            done: called with the reply, or with the first error that is not retried. After `patience` seconds, errors
                are no longer retried.
        """
        give_up = self.now + patience

        def answered(_call: InFlightRequest, outcome: ReplyOrError, _body: Any, at: float) -> None:
            again = isinstance(outcome, ZBrokerError) and (outcome.retriable or outcome.outcome_unknown)
            if again and at < give_up:
                self.cluster.timeline.after(100 * MS, attempt)
            else:
                done(outcome)

        def attempt() -> None:
            if not self.stopped:
                to = node or self.rng.choice(self.cluster.names)
                self.network.send(self.addresses[to], message, answered, now=self.now, timeout=2 * REQUEST_TIMEOUT)
                self.wake_soon()

        attempt()

    def call(self, message: messages.Request, seconds: float = 30.0, node: str | None = None) -> Any:
        """Sends a request and returns the reply, or raises the error."""
        found: list[Any] = []
        self.request(message, found.append, patience=seconds, node=node)
        self.cluster.run_until(lambda: found, seconds + 5, f"an answer to {message}")
        if isinstance(found[0], ZBrokerError):
            raise found[0]
        return found[0]

    def create_topic(self, name: str, **settings: int | str) -> str:
        """Creates a topic, and returns its id."""
        self._numbers += 1
        request = messages.CreateTopic(name=name, settings=settings, request_id=f"{self.name} {self._numbers}")
        topic_id: str = self.call(request).topic.topic_id
        return topic_id

    def limit_clients(self, **rights: Any) -> None:
        """Adds a user. All clients that are created afterwards connect as this user, except for admin clients.

        The keyword arguments are fields of `User`, such as the user's rights.
        """
        user = messages.User(name="client", keys=(USER_KEY,), **rights)
        self.call(messages.AlterUsers(users=[user], request_id=f"{self.name} user"))
        self.cluster.client_key = USER_KEY

    def delete_topic(self, name: str) -> None:
        """Deletes a topic."""
        self._numbers += 1
        self.call(messages.DeleteTopic(name=name, request_id=f"{self.name} {self._numbers}"))


def read_values(chunk: bytes, first: int, end: int) -> list[tuple[int, bytes]]:
    """Offsets and values of a chunk's records, from `first` to before `end`."""
    found = []
    for at, header in iter_batches(chunk):
        if header.is_control:
            continue
        for offset, record in enumerate(decode_records(chunk, at, header), header.base_offset):
            if record is not None and first <= offset < end:
                found.append((offset, record[2] or b""))
    return found
