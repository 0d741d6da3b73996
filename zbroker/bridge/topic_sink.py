"""The sink `topic:`: copies topics, as a rule to another cluster.

Each copy names its original in a header. So the sink's last record says where to go on, however the last bridge ended.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from time import monotonic

from zbroker import Admin, Consumer, Delivery, Record, TopicDescription, TopicPartition
from zbroker._util.text import command_line
from zbroker.bridge.endpoint import TICK_S, Away, BridgeError, Job, Sink
from zbroker.bridge.topic_writer import describe_for_writing, open_producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import Headers
from zbroker.client.topic_patterns import matches
from zbroker.errors import (
    BufferFull,
    Forbidden,
    InvalidTimestamp,
    MessageTooLarge,
    TopicExists,
    UnknownTopic,
    WaitTimedOut,
    ZBrokerError,
)
from zbroker.security.keys import find_key

SOURCE_HEADER = "zbroker.source"
COPIED_SETTINGS = ("cleanup", "max_batch")
_ORIGIN = re.compile(rb"(.+)/([0-9]+)/([0-9]+)")


class TopicSink(Sink):
    """A record is done with once the sink's cluster has acknowledged it."""

    keeps_positions = True

    def __init__(self, job: Job, source: Admin) -> None:
        settings = job.settings
        key_file = find_key(settings.to_key) if settings.to_key else None
        self._job = job
        self._source = source
        self._servers = settings.to_servers or (key_file and key_file.servers) or settings.servers
        self._key = settings.key if settings.to_key is None else settings.to_key
        self._admin = BatchClient(self._servers, settings.timeout, key=self._key)
        self._producer = open_producer(self._servers, self._key, linger_ms=5)
        self._is_same_cluster = False
        self._routes: dict[str, tuple[str, bytes]] = {}
        """By source topic: the sink's name, and the source's id."""
        self._deliveries: list[Delivery] = []
        self._begun: set[str] = set()
        """The source topics of which a record has arrived. Before that, the producer may not know the sink's
        `max_batch`, and would let later records pass one that is too large. So the first record goes alone."""

    def open(self, topics: Sequence[str]) -> None:
        self._is_same_cluster = self._source.cluster().id == self._admin.cluster().id
        self._sink_name(self._job.settings.source.address.replace("*", "NAME"))
        for name in topics:
            self._prepare(name)

    def _sink_name(self, source: str) -> str:
        settings = self._job.settings
        name = settings.sink.address.replace("{topic}", source)
        if self._is_same_cluster and matches([settings.source.address], name):
            raise BridgeError(
                f"the bridge would copy its own copies, since {settings.source} reads {name!r}; "
                "choose another name, or name the other cluster with --to-servers or --to-key"
            )
        return name

    def _prepare(self, name: str) -> tuple[TopicDescription, str]:
        """Creates or checks the sink of a source topic. Returns the source, and the sink's name."""
        source, sink_name = self._source.describe_topic(name), self._sink_name(name)
        count, settings = len(source.partitions), {one: source.settings[one] for one in COPIED_SETTINGS}
        try:
            sink = describe_for_writing(self._admin, sink_name)
        except UnknownTopic:
            try:
                sink = self._admin.create_topic(sink_name, count, **settings)  # type: ignore[arg-type]
            except TopicExists:
                raise Away(f"topic {sink_name!r} is being created") from None
            except Forbidden:
                pairs = [f"{setting}={value}" for setting, value in settings.items()]
                raise BridgeError(
                    f"the sink's cluster has no topic {sink_name!r}, and this user may not create it; an administrator "
                    f"can run `{command_line('topic create', sink_name, partitions=count, set=pairs)}` there"
                ) from None
        if len(sink.partitions) < count:
            raise BridgeError(
                f"topic {name!r} has {count} partitions, and its sink {sink_name!r} only {len(sink.partitions)}; "
                f"run `{command_line('topic alter', sink_name, partitions=count)}` on the sink's cluster"
            )
        with contextlib.suppress(UnknownTopic):  # a node may not have heard of a new topic yet
            self._admin.offsets(sink_name, partitions=[0])  # this needs the right to read
        return source, sink_name

    # Positions ---

    def starts(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int]:
        starts = {}
        for name in dict.fromkeys(tp.topic for tp in partitions):
            source, sink_name = self._prepare(name)
            self._routes[name] = sink_name, source.id.encode()
            for record in self._last_records(sink_name, [tp.partition for tp in partitions if tp.topic == name]):
                origin = _ORIGIN.fullmatch(dict(record.headers).get(SOURCE_HEADER) or b"")
                if origin and origin[1] == source.id.encode() and int(origin[2]) == record.partition:
                    starts[TopicPartition(name, record.partition)] = int(origin[3]) + 1
        return starts

    def _last_records(self, name: str, numbers: Sequence[int]) -> list[Record]:
        described, lengths = self._admin.describe_topic(name).partitions, {}
        found: dict[int, Record] = {}
        for part in (described[number] for number in numbers):
            # What the bridge before has sent may be in the log, and not committed yet.
            if part.high_watermark is None or part.high_watermark != part.end_offset:
                raise Away(f"partition {part.partition} of the sink {name!r} has no leader, or uncommitted records")
            if part.high_watermark != part.start_offset:
                lengths[part.partition] = part.high_watermark - (part.start_offset or 0)
        deadline, distance = monotonic() + self._job.settings.timeout, 1
        while lengths:  # transactions leave offsets without a record
            with Consumer(
                self._servers, name, key=self._key, start=("last", distance), partitions=lengths, until_end=True
            ) as reader:
                while not reader.ended:
                    if monotonic() >= deadline:
                        raise Away(f"the last records of the sink {name!r} could not be read")
                    found.update((record.partition, record) for record in reader.poll(TICK_S))
            lengths = {one: length for one, length in lengths.items() if one not in found and length > distance}
            distance *= 8
        return list(found.values())

    # Records ---

    def write(self, records: Sequence[Record]) -> int:
        with contextlib.suppress(BufferFull):
            self._send(records[self.in_flight :] if records[0].topic in self._begun else records[self.in_flight : 1])
        with contextlib.suppress(WaitTimedOut):
            self._producer.flush(TICK_S)
        done = 0
        for delivery in self._deliveries:
            if not delivery.done():
                break
            if (error := delivery.exception()) is not None:
                # At once: if later records got in, the next bridge would go on behind the gap.
                self._producer.close(0)
                raise self._failed(records[done], error)
            done += 1
        if done:
            self._begun.add(records[0].topic)
        del self._deliveries[:done]
        self.in_flight -= done
        self._job.messages += done
        return done

    def _send(self, records: Sequence[Record]) -> None:
        send, deliveries, begun = self._producer.send, self._deliveries, self._begun
        try:
            for record in records:
                if deliveries and record.topic not in begun:
                    return
                name, source_id = self._routes[record.topic]
                headers: Headers = ((SOURCE_HEADER, b"%b/%d/%d" % (source_id, record.partition, record.offset)),)
                if record.headers:
                    headers = (*[one for one in record.headers if one[0] != SOURCE_HEADER], *headers)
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
        alter = (
            f"; run `zbroker topic alter {self._routes[record.topic][0]} --set max_batch=SIZE` on the sink's cluster"
        )
        return BridgeError(
            f"offset {record.offset} of {record.topic}/{record.partition} was not copied: {error}"
            f"{alter if isinstance(error, MessageTooLarge) else ''}"
        )

    def close(self) -> bool:
        self._producer.close(0)
        self._admin.close()
        for delivery in self._deliveries:
            delivery.exception()  # or the producer would log them as lost
        return True
