"""Topics in memory that answer a task's requests as a node does, for `App.simulate`."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import count
from typing import Any

import msgspec

from zbroker.client.runner import OnReply
from zbroker.errors import (
    OffsetOutOfRange,
    OutOfOrderSequence,
    ProducerFenced,
    TopicChanged,
    UnknownProducer,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import BatchHeader, Buffer, read_header, stamp, validate_batch
from zbroker.protocol.chunks import Batch
from zbroker.shared.topics import new_settings, parse_settings
from zbroker.streams.task.partition import max_batch


class MemoryLog(msgspec.Struct):
    """One partition: its batches, the last batch of each producer, and the fetches that wait for a record."""

    batches: list[Batch] = []
    start: int = 0
    end: int = 0
    producers: dict[int, BatchHeader] = {}
    waiting: list[tuple[messages.Fetch, OnReply]] = []

    def index_of(self, offset: int) -> int:
        """The index of the batch with an offset."""
        return bisect_right(self.batches, offset, key=lambda batch: batch.header.next_offset)

    def find_duplicate(self, header: BatchHeader) -> BatchHeader | None:
        """The batch that this one repeats. Raises if the batch does not continue its producer's sequence."""
        last = self.producers.get(header.producer_id)
        if last is None:
            if header.base_sequence > 0:
                raise UnknownProducer("the producer is not known")
            return None
        if header.producer_epoch < last.producer_epoch:
            raise ProducerFenced("the producer has a newer epoch", epoch=last.producer_epoch)
        expected = last.last_sequence + 1 if header.producer_epoch == last.producer_epoch else 0
        if expected and (header.base_sequence, header.span) == (last.base_sequence, last.span):
            return last
        if header.base_sequence != expected:
            raise OutOfOrderSequence(f"the producer continues at sequence {expected}", expected=expected)
        return None


class MemoryBroker:
    """Answers each request at once, but for a fetch that waits for a record.

    Attributes:
        version: grows with each change of a topic.
    """

    def __init__(self, arrival: Callable[[str, int, bytearray], int], run_time: Callable[[], int]) -> None:
        """Takes the function that returns when a batch arrives at a topic's partition, and the ms since the start."""
        self.topics: dict[str, messages.Topic] = {}
        self.logs: dict[str, list[MemoryLog]] = {}
        self.version = 0
        self.arrival, self._run_time = arrival, run_time
        self._ids = count()

    def create_topic(self, name: str, **settings: Any) -> None:
        """Creates a topic, in place of one with the same name."""
        self.topics[name], self.logs[name] = messages.Topic(name=name, topic_id=f"{next(self._ids):032x}"), []
        self.alter_topic(name, **settings)

    def alter_topic(self, name: str, **settings: Any) -> None:
        """Changes a topic's settings."""
        parsed = new_settings(parse_settings(self.topics[name].settings | settings), nodes=1)
        partitions = [messages.Partition(partition=number) for number in range(parsed.partitions)]
        self.topics[name] = msgspec.structs.replace(
            self.topics[name], settings=parsed.to_strings(), partitions=partitions
        )
        self.logs[name] += [MemoryLog() for _ in partitions[len(self.logs[name]) :]]
        self.version += 1

    def handle(self, message: Any, body: Buffer | None, on_reply: OnReply) -> None:
        """Takes a request."""
        try:
            if isinstance(message, messages.Fetch):
                self._fetch(message, on_reply)
            else:
                on_reply(self._answer(message, body), None)
        except ZBrokerError as error:
            on_reply(error, None)

    def _log(self, message: Any) -> MemoryLog:
        if message.topic not in self.topics or message.topic_id != self.topics[message.topic].topic_id:
            raise TopicChanged(f"topic {message.topic} was deleted")
        return self.logs[message.topic][message.partition]  # type: ignore[no-any-return]

    def _answer(self, message: Any, body: Buffer | None) -> messages.Reply:
        if isinstance(message, messages.Metadata):
            return messages.MetadataReply(
                topics=[self.topics[name] for name in message.topics or () if name in self.topics]
            )
        if isinstance(message, messages.InitProducerId):
            return messages.InitProducerIdReply(producer_id=next(self._ids))
        log = self._log(message)
        if isinstance(message, messages.Produce):
            return messages.ProduceReply(
                base_offset=self.append(message.topic or "", message.partition, bytearray(body or b""))
            )
        if isinstance(message, messages.DeleteRecords):
            log.start = max(log.start, message.before_offset)
            del log.batches[: log.index_of(log.start)]
            return messages.DeleteRecordsReply(log_start_offset=log.start)
        return messages.ListOffsetsReply(offset=log.end, high_watermark=log.end, log_start_offset=log.start)

    def append(self, topic: str, partition: int, batch: bytearray, arrival: int | None = None) -> int:
        """Appends a batch, and returns its offset. `arrival` overrides the broker's time."""
        log = self.logs[topic][partition]
        if duplicate := log.find_duplicate(validate_batch(batch, max_length=max_batch(self.topics[topic]))):
            return duplicate.base_offset
        arrival = self.arrival(topic, partition, batch) if arrival is None else arrival
        stamp(batch, base_offset=log.end, append_time=arrival, run_time=self._run_time(), leader_epoch=0)
        header = read_header(batch)
        log.batches.append(Batch(batch, 0, header))
        log.end = header.next_offset
        if header.producer_id >= 0:
            log.producers[header.producer_id] = header
        waiting, log.waiting = log.waiting, []
        for message, on_reply in waiting:
            self.handle(message, None, on_reply)
        return header.base_offset

    def _fetch(self, message: messages.Fetch, on_reply: OnReply) -> None:
        log, offset = self._log(message), message.offset
        if not log.start <= offset <= log.end:
            raise OffsetOutOfRange(f"offset {offset} is not there", start=log.start, end=log.end)
        if offset == log.end and message.max_wait:
            log.waiting.append((message, on_reply))
            return
        chunk = bytearray()
        while offset < log.end and len(chunk) < message.max_bytes:
            batch = log.batches[log.index_of(offset)]
            chunk += batch.chunk
            offset = batch.header.next_offset
        on_reply(messages.FetchReply(next_offset=offset, high_watermark=log.end, log_start_offset=log.start), chunk)
