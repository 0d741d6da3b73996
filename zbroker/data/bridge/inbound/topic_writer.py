"""Stores the messages of a source, such as a socket or an MQTT broker, in a topic.

The producer retries through any outage. While its buffer is full, the source has to wait. A message that the topic
refuses, because it is too large or does not fit the schema, is set aside in another topic, so that it does not stop the
source. Each message that the producer has accepted stays in `_pending` until its outcome is counted.

The module also has the checks before the first record, and opens the producers for the other parts of a bridge.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from time import monotonic, time

from zbroker.base.text import command_line
from zbroker.base.units import parse_size
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.part_names import BridgeWriter
from zbroker.client.producer.delivery import Delivery, OnDelivery
from zbroker.client.producer.producer import BUFFER_BYTES, TIMEOUT_MAX, Producer, TrackedProducer
from zbroker.client.records import Headers, Record, TopicDescription
from zbroker.data.bridge.client_links import Upload
from zbroker.data.bridge.early_buffer import EarlyBuffer
from zbroker.data.bridge.endpoint import TICK_S, BridgeError, BridgeRun, Stopped
from zbroker.data.bridge.reasons import takes_nothing
from zbroker.data.bridge.set_aside.error_topic import ErrorTopic, Message, bridge_name
from zbroker.data.bridge.set_aside.refused_messages import RefusedMessages, is_refusal
from zbroker.data.bridge.set_aside.refused_topic import provide_in_background
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.errors import (
    BufferFull,
    InvalidRecord,
    MessageTooLarge,
    UnknownTopic,
    WaitTimedOut,
    ZBrokerError,
)
from zbroker.protocol.messages import Topic
from zbroker.shared.security.keys import find_key

NAME_MAX = 60
"""Characters of a bridge's name, or of its source, in its client id."""
SWEEP_MIN = 50_000
"""From so many pending records on, all are checked for an outcome. Fewer would save memory, but cost more passes."""
WATCH_S = 1.0
"""How often the writer looks whether its oldest record is stuck."""
OFFER_S = 0.005
"""How long `offer` waits for room. A message that arrives meanwhile gets its timestamp so much later."""

_Fields = tuple[bytes | None, bytes | None, Headers, int]
"""Those of a `Message`. A plain tuple costs less, and most messages are never refused."""
_Pending = tuple[Delivery, _Fields]


def open_producer(
    servers: str | None,
    key: str | None,
    *,
    client_id: str,
    linger_ms: float,
    max_batch: int = 0,
    max_block: float = TICK_S,
    kind: Callable[..., Producer] = TrackedProducer,
) -> Producer:
    """A producer that outlasts outages, and whose `send` raises `BufferFull` after `max_block` seconds."""
    return kind(
        servers,
        key=key,
        linger_ms=linger_ms,
        buffer_bytes=max(BUFFER_BYTES, 2 * max_batch),
        delivery_timeout=TIMEOUT_MAX,
        max_block=max_block,
        client_id=client_id,
    )


def writer_id(job: BridgeRun) -> str:
    """Returns the client id under which a bridge writes. It has no password."""
    settings = job.settings
    reads_same_cluster = sink_cluster(settings)[0] == settings.servers
    group = settings.group if settings.group and reads_same_cluster else ""
    source = str(settings.source).encode(errors="backslashreplace").decode()
    if len(source) > NAME_MAX:  # long addresses may differ only at their ends
        source = f"{source[: NAME_MAX // 2]}…{source[-NAME_MAX // 2 :]}"
    return BridgeWriter(job.name[:NAME_MAX], source, group).client_id


def sink_cluster(settings: BridgeSettings) -> tuple[str | None, str | None]:
    """Returns the servers and the key of the cluster to which a bridge writes. It has the topic of `--errors-to`."""
    key_file = find_key(settings.to_key) if settings.to_key else None
    servers = settings.to_servers or (key_file and key_file.servers) or settings.servers
    return servers, settings.key if settings.to_key is None else settings.to_key


def describe_for_writing(admin: BatchClient, name: str) -> TopicDescription:
    """Raises unless the topic exists and the user may write it."""
    admin.check_write_right(name)
    found = next((topic for topic in admin.topics() if topic.name == name), None)
    if found is None:
        raise UnknownTopic(f"there is no topic {name!r}; create it with `{command_line('topic create', name)}`")
    return found


def open_refused_messages(
    job: BridgeRun, errors: TopicDescription | None, servers: str | None, key: str | None
) -> RefusedMessages:
    """Returns the handler of refused messages. `errors` is the topic of `--errors-to`."""
    open_topic = partial(open_error_topic, job, servers=servers, key=key)
    connect = partial(BatchClient, servers, job.settings.timeout, key=key)
    option = None if errors is None else open_topic(errors)
    return RefusedMessages(job, option, partial(provide_in_background, connect), open_topic)


def open_error_topic(
    job: BridgeRun, topic: TopicDescription | Topic, servers: str | None, key: str | None
) -> ErrorTopic:
    """Returns the writer for a topic for errors."""
    max_batch = parse_size(str(topic.settings["max_batch"]))
    producer = open_producer(servers, key, client_id=writer_id(job), linger_ms=5, max_batch=max_batch)
    return ErrorTopic(topic.name, producer, bridge_name(job.settings))


def missing_key(topic: str) -> InvalidRecord:
    """Returns the refusal of a message without a key."""
    return InvalidRecord(f"topic {topic!r} is compacted, and needs a frame for the key")


class TopicWriter:
    """Stores a source's messages in one topic.

    Attributes:
        on_outcome: called on the producer's thread whenever a record is stored or has failed.
        full_warning: what it means for the source's messages that `send` waits, if they may be lost meanwhile.
        unstored: how many records have failed or were given up, apart from those that count as dropped.
        unstored_refused: those of them that the topic has refused, once the writer is closed.
    """

    def __init__(
        self, job: BridgeRun, topic: TopicDescription, *, linger_ms: float, errors: TopicDescription | None = None
    ) -> None:
        settings = job.settings
        chosen = (
            settings.partition if settings.partition is not None else "key" if settings.source.kind == "mqtt" else 0
        )
        count = len(topic.partitions)
        if chosen != "key" and chosen >= count:
            raise BridgeError(f"topic {topic.name!r} has no partition {chosen}; choose --partition 0 to {count - 1}")
        self.on_outcome: OnDelivery | None = None
        self.full_warning = ""
        self.unstored = 0
        self.unstored_refused: list[Record | Message] = []
        self._job = job
        self._topic = topic.name
        self._partition = None if chosen == "key" else chosen
        self._partition_count = count
        self._needs_keys = topic.settings["cleanup"] != "delete"
        self._failure: ZBrokerError | None = None
        self._pending: deque[_Pending] = deque()
        """The records whose outcome is not counted yet. Asking their deliveries costs far less than callbacks."""
        self._sweep_at = SWEEP_MIN
        self._oldest: Delivery | None = None
        self._watch_at = 0.0
        max_batch = parse_size(str(topic.settings["max_batch"]))
        self._producer = open_producer(
            settings.servers, settings.key, client_id=writer_id(job), linger_ms=linger_ms, max_batch=max_batch,
            max_block=OFFER_S,
        )  # fmt: skip
        self._upload = Upload(self._producer)
        self._refused = open_refused_messages(job, errors, settings.servers, settings.key)

    def send(
        self,
        key: bytes | None,
        value: bytes | None,
        headers: Headers = (),
        timestamp: int | None = None,
        partition: int | None = None,
    ) -> Delivery | ZBrokerError:
        """Does what `offer` does, but waits while the buffer is full."""
        began_at = monotonic()
        while (outcome := self.offer(key, value, headers, timestamp, partition)) is None:
            if self.full_warning and monotonic() >= began_at + TICK_S:
                self._job.note_overrun(f"the bridge's buffer is full, so {self.full_warning}")
        return outcome

    def offer(
        self,
        key: bytes | None,
        value: bytes | None,
        headers: Headers = (),
        timestamp: int | None = None,
        partition: int | None = None,
    ) -> Delivery | ZBrokerError | None:
        """Sends a message, or returns None if the buffer is full.

        Returns the reason if the topic refuses the message, which is then set aside.

        Args:
            partition: the one that the message has had. It counts without `--partition`.

        Raises:
            Stopped: the buffer is still full at the job's deadline.
        """
        message = (key, value, headers, int(time() * 1000) if timestamp is None else timestamp)
        if key is None and self._needs_keys:
            return self._refuse(missing_key(self._topic), message)
        partition = self.partition_for(partition)
        try:
            delivery = self._producer.send(self._topic, value, key, partition, timestamp, headers, self.on_outcome)
        except MessageTooLarge as error:
            return self._refuse(error, message)
        except BufferFull:
            self._check_deadline()
            return None
        self._pending.append((delivery, message))
        return delivery

    def partition_for(self, original: int | None) -> int | None:
        """Returns the partition for a message that has had the partition `original`; None if its key decides."""
        if original is None or self._job.settings.partition is not None:
            return self._partition
        return original % self._partition_count

    def send_early(self, buffer: EarlyBuffer) -> Iterator[Delivery]:
        """Moves the buffer's messages to the producer, and yields their deliveries."""
        while buffer.messages:
            message = buffer.messages[0]
            outcome = self.send(message.key, message.value, message.headers, message.timestamp)
            buffer.messages.popleft()
            if isinstance(outcome, Delivery):
                yield outcome

    def _check_deadline(self) -> None:
        """Raises `Stopped` if the job is stopping, and no record was stored or has moved for its timeout."""
        stored = self._job.messages
        self.check()
        if self._job.messages > stored:
            self._job.note_progress(monotonic())
        self._job.note_progress(self._upload.moved_at)
        if monotonic() >= self._job.deadline:
            raise Stopped from None

    def check(self) -> None:
        """Counts the records whose outcome is known, and raises the error of one that has failed."""
        pending = self._pending
        while pending and pending[0][0].done():
            self._count(pending.popleft())
        if len(pending) >= self._sweep_at:
            self._sweep()
        if monotonic() >= self._watch_at:
            self._watch_oldest()
        self._refused.wait(0)
        if self._failure is not None:
            raise self._failure

    def _watch_oldest(self) -> None:
        """Tells the job's waits of the oldest unstored record. The producer retries for ever, and raises nothing."""
        waits = self._job.waits
        self._watch_at = monotonic() + WATCH_S
        oldest = self._pending[0][0] if self._pending else None
        if oldest is not self._oldest:
            self._oldest = oldest
            waits.on_done("store")
        elif oldest is not None:
            moved_at = self._upload.moved_at
            refusal = self._upload.refusal
            sink = self._job.settings.sink
            waits.on_due("store", refusal or f"{sink} takes no records", monotonic(), takes_nothing(sink))
            if not refusal:
                waits.on_progress("store", moved_at)

    def has_set_aside(self) -> bool:
        """Returns whether all messages that the topic has refused so far are set aside."""
        self._sweep()
        return self._refused.wait()

    def _sweep(self) -> None:
        """Counts all finished records, so that they do not pile up behind a record whose partition has no leader."""
        pending = self._pending
        # Records finish meanwhile, in their partition's order. Asking the newest first keeps that order for misfits.
        newest_first = [delivery.done() for delivery, _ in reversed(pending)]
        for is_done in reversed(newest_first):
            record = pending.popleft()
            (self._count if is_done else pending.append)(record)
        self._sweep_at = 2 * len(pending) + SWEEP_MIN

    def _count(self, record: _Pending) -> None:
        delivery, message = record
        error = delivery.exception()
        if error is None:
            self._job.messages += 1
            if message[0] and self._job.tally.room > 0:
                self._job.tally.on_processed(message[:1])
        elif is_refusal(error):
            self._refuse(error, message)
        else:
            self.unstored += 1
            self._failure = self._failure or error

    def flush(self) -> None:
        """Waits until all records are stored. Raises `Stopped` at the job's deadline."""
        while True:
            with contextlib.suppress(WaitTimedOut):
                self._producer.flush(TICK_S)
                if self.has_set_aside():
                    return
            self._check_deadline()

    def close(self) -> None:
        """Gives up what is not stored. The job's counts are final afterwards, and `check` sees every outcome."""
        self._producer.close(0)
        try:
            self._sweep()
            self._refused.wait()
        finally:
            self.unstored_refused = self._refused.close()
            self.unstored += len(self.unstored_refused)

    def _refuse(self, error: ZBrokerError, message: _Fields) -> ZBrokerError:
        self._refused.add(error, self._topic, Message(*message))
        return error
