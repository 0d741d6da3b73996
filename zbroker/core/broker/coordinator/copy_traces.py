"""Has a partition of `__queues` compacted when it may have copies of records that are erased, or of a deleted topic.

A queue copies the record of a delayed or dead job into `__queues` before retention removes the original. Erasing the
original has to remove the copy too, but a copy's bytes stay in the log after its tombstone, even after its queue is
gone.

So one record of the log, `Traces`, names every topic that was copied here, with its last erasure. When such a topic has
a new erasure, the leader waits until its queues' coordinators have written their tombstones, and then appends `Traces`
again with the log's end offset. Each replica takes that as an erasure that only compacts, and so also clears its
journal and the tails that were cut off its log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.metadata.state import TopicState
from zbroker.core.queues.coordinator import QueueCoordinator
from zbroker.core.queues.records import TRACES_KEY, Traces, encode_value
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.messages import Erasure


class CopyTraces:
    """The traces of copies in one replica.

    Attributes:
        traces: as last appended or replayed.
    """

    def __init__(self, partition: Partition, on_erasure: Callable[[Partition, int], None]) -> None:
        """
        Args:
            on_erasure: the partition has a new erasure to finish.
        """
        self.traces = Traces()
        self._partition = partition
        self._on_erasure = on_erasure

    def take(self, traces: Traces) -> None:
        """Applies a record."""
        partition = self._partition
        self.traces = traces
        name = f"{traces.epoch}-{traces.end}"
        if traces.end and all(erasure.id != name for erasure in partition.erasures):
            ends = (*[(0, -1)] * partition.number, (traces.end, traces.epoch))
            # The last finished erasure stays, since it tells the log where the pending ones begin.
            kept = partition.erasures[-len(partition.log.eraser.pending) - 1 :]
            partition.erase((*kept, Erasure(name, ends)))
            self._on_erasure(partition, partition.now)

    def before_copies(self, copied: Mapping[str, str]) -> list[EncodedRecord]:
        """Returns what must be appended before copies of some topics, which are given with their last erasures."""
        if copied.keys() <= self.traces.topics.keys():
            return []
        return self._change(replace(self.traces, topics={**copied, **self.traces.topics}))

    def after_erasures(
        self, topics: Mapping[str, TopicState], queues: Iterable[QueueCoordinator]
    ) -> list[EncodedRecord]:
        """Returns the record that has the log compacted, if that is due. Append it at once, and alone."""
        last = {each: last_erasure_id(topics[each].erasures) for each in self.traces.topics if each in topics}
        if last == self.traces.topics:
            return []
        for queue in queues:
            if not queue.is_loaded or queue.tasks or queue.ledger.changed:
                return []
            traced = (topic for topic in queue.topics.values() if topic.topic_id in self.traces.topics)
            if any(topic.erasure != last.get(topic.topic_id) for topic in traced):
                return []
        return self._change(Traces(last, self._partition.log.end_offset + 1, self._partition.replica.epoch))

    def _change(self, traces: Traces) -> list[EncodedRecord]:
        self.take(traces)
        return [(0, TRACES_KEY, encode_value(traces), ())]

    def unerased(self, topics: Mapping[str, TopicState]) -> Iterator[str]:
        """Yields the ids of the topics whose erased records may still be in this replica's files."""
        is_compacting = bool(self._partition.log.eraser.pending)
        for topic_id, erasure in self.traces.topics.items():
            if topic_id in topics and (is_compacting or erasure != last_erasure_id(topics[topic_id].erasures)):
                yield topic_id
