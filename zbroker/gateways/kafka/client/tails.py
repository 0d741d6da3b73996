"""Keeps the *tail* of a partition at whose end consumers wait: the newest batches that its leader has pushed.

A fetch at the end of a partition costs the node nothing: it waits here. Pushed batches are kept for a moment, and are
transcoded once for all consumers. Pushes may be lost. So `read` answers only what is known from a recent push, and
everything else is fetched from the node. Batches of transactions are never pushed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator

import msgspec

from zbroker.errors import InvalidRecord, ZBrokerError
from zbroker.gateways.kafka.records import run_to_kafka, to_kafka
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches
from zbroker.protocol.messages import FetchReply, Isolation, Push
from zbroker.protocol.runs import Run

FRESH = 1.5
"""Seconds for which the last push is trusted to tell the partition's end. Leaders send a beacon every half second."""
UNUSED_MAX = 5.0
"""Seconds without a consumer at a partition's end after which its pushes are no longer wanted."""
CACHE_BYTES = 16 << 20
BATCH_OVERHEAD = 1000


def end_of(said: Push | FetchReply, isolation: Isolation) -> int:
    """The offset up to which a consumer may read."""
    return said.replicated_end if said.replicated_end >= 0 and isolation == "uncommitted" else said.high_watermark


class TailBatch(msgspec.Struct):
    """A batch or a run as it is stored, and later as Kafka's."""

    header: BatchHeader
    data: Buffer
    is_transcoded: bool = False
    run: Run | None = None

    def transcode(self, codec: int) -> None:
        """Makes `data` Kafka's batch, once for all consumers. Raises `ZBrokerError`."""
        if self.is_transcoded:
            return
        data = to_kafka(self.data, 0, self.header, codec) if self.run is None else run_to_kafka(self.run, codec)
        if data is None:
            raise InvalidRecord(f"the batches from offset {self.header.base_offset} on have to be read one by one")
        self.data, self.is_transcoded = data, True


class Tail:
    """The end of one partition. Each of `waiters` is called when it moves."""

    def __init__(self, topic: str, now: float) -> None:
        self.topic = topic
        self.last: Push | FetchReply = Push(high_watermark=-1)
        self.heard_at = now - FRESH
        self.used_at = now
        self.batches: dict[int, TailBatch] = {}
        self.waiters: set[Callable[[], None]] = set()

    def read(
        self, offset: int, max_bytes: int, codec: int, now: float, isolation: Isolation = "committed"
    ) -> list[Buffer] | None:
        """Kafka's batches from an offset on, at least one if there is any; None if only the node knows."""
        if now - self.heard_at >= FRESH or offset < self.last.log_start_offset:
            return None
        if offset != end_of(self.last, isolation) and offset not in self.batches:
            return None
        self.used_at = now
        found: list[Buffer] = []
        for batch in self._from(offset, max_bytes):
            try:
                batch.transcode(codec)
            except ZBrokerError:
                return found or None
            found.append(batch.data)
        return found

    def not_transcoded(self, offset: int, max_bytes: int) -> list[TailBatch]:
        """Returns the batches that `read` would convert to Kafka's format, so that a caller can do that in steps."""
        return [batch for batch in self._from(offset, max_bytes) if not batch.is_transcoded]

    def _from(self, offset: int, max_bytes: int) -> Iterator[TailBatch]:
        first = offset
        while (batch := self.batches.get(offset)) is not None:
            max_bytes -= batch.header.uncompressed_size
            if offset > first and max_bytes < 0:
                return
            yield batch
            offset = batch.header.next_offset


class Tails:
    """All tails of one user, by topic id and partition. `subscribe` begins and ends the pushes of a partition."""

    def __init__(self, subscribe: Callable[[tuple[str, int], bool], None]) -> None:
        self.by_id: dict[tuple[str, int], Tail] = {}
        self._subscribe = subscribe
        self._cached: deque[tuple[float, Tail, int, int]] = deque()
        """When each batch came, its tail, its offset and its size."""
        self._size = 0

    def follow(self, topic: str, topic_id: str, partition: int, now: float) -> None:
        """A consumer has reached the end of a partition."""
        if (topic_id, partition) not in self.by_id:
            self.by_id[topic_id, partition] = Tail(topic, now)
            self._subscribe((topic, partition), True)
        self.by_id[topic_id, partition].used_at = now

    def on_push(self, push: Push, body: Buffer | None, now: float) -> None:
        """Takes a batch or a beacon."""
        tail = self.by_id.get((push.topic_id, push.partition))
        if tail is None or push.leader_epoch < tail.last.leader_epoch:
            return
        if push.leader_epoch > tail.last.leader_epoch:
            tail.batches.clear()  # after an unclean election, their offsets may have other records
        has_moved = push.high_watermark != tail.last.high_watermark or push.replicated_end != tail.last.replicated_end
        tail.last, tail.heard_at = push, now
        if body is not None:
            self._keep(tail, body, now)
        if has_moved:
            for wake in tail.waiters:
                wake()

    def forget_batches(self, topic_ids: Container[str]) -> None:
        """Forgets the pushed batches of topics that have a new erasure."""
        for (topic_id, _), tail in self.by_id.items():
            if topic_id in topic_ids:
                tail.batches.clear()

    def on_tick(self, now: float) -> None:
        """Forgets old batches, and partitions that nobody waits at."""
        self._evict(now)
        unused = [key for key, tail in self.by_id.items() if now - tail.used_at > UNUSED_MAX]
        ended = {(self.by_id.pop(key).topic, key[1]) for key in unused}
        if ended:  # a topic that was created again has the same subjects
            for partition in sorted(ended - {(tail.topic, key[1]) for key, tail in self.by_id.items()}):
                self._subscribe(partition, False)

    def _keep(self, tail: Tail, body: Buffer, now: float) -> None:
        try:
            _, header = next(iter_batches(body))
        except (ZBrokerError, StopIteration):
            return  # it will be fetched
        size = header.uncompressed_size + BATCH_OVERHEAD
        tail.batches[header.base_offset] = TailBatch(header, body)
        self._cached.append((now, tail, header.base_offset, size))
        self._size += size
        self._evict(now)

    def _evict(self, now: float) -> None:
        while self._cached and (self._size > CACHE_BYTES or now - self._cached[0][0] > FRESH):
            _, tail, offset, size = self._cached.popleft()
            tail.batches.pop(offset, None)
            self._size -= size
