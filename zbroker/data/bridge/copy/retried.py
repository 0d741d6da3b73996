"""Keeps `zbroker bridge --retry` from repeating records that the bridge from topic to topic has delivered.

Such a bridge sets aside the records that its sink refuses, and a retry delivers them later. But a bridge that restarts
goes on behind its last copy in the sink. So it reads the records again that it has set aside since that copy, and
delivers those that fit by now. The retry therefore looks in the sink first. Each copy there has a *label*, a header
with the offset of its original.

For example, offset 7 was copied, and 8 was set aside. The sink's schema is loosened, and the restarted bridge copies 8
and 9. A retry then finds the label of 8, and skips that record.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.lineage import Lineage
from zbroker.client.records import Headers, Record
from zbroker.data.bridge.copy.labels import SOURCE_HEADER, VIA_HEADER, inherited_headers, label_prefix, source_label
from zbroker.protocol import messages


class RetriedCopies:
    """The copies of one source partition, read back from the sink's end as far as needed."""

    def __init__(self, source: Admin, name: str, sink: Admin, sink_topic: messages.Topic, partition: int) -> None:
        self._partition = partition
        self._lineage = Lineage(find_topic(source, name), partition)
        self._unread = self._offsets(PartitionHistory(sink, sink_topic, partition))
        self._newest = self._oldest = next(self._unread, -1)
        self._copied = {self._newest}

    def _offsets(self, sink: PartitionHistory) -> Iterator[int]:
        for record in sink.records_before(sink.end):
            label = source_label(record)
            if label and label.topic_id in self._lineage.shared_ends and label.partition == self._partition:
                yield label.offset

    def claim(self, original: Record) -> bool:
        """Returns whether the sink lacks a record. It counts as delivered from then on."""
        while self._oldest > original.offset:
            self._oldest = next(self._unread, -1)
            self._copied.add(self._oldest)
        is_missing = original.offset not in self._copied
        self._copied.add(original.offset)
        return is_missing

    def headers(self, original: Record) -> Headers:
        """Returns the headers of a record's copy. Only the newest copy is a position, or the bridge would go back."""
        name = VIA_HEADER if original.offset < self._newest else SOURCE_HEADER
        self._newest = max(self._newest, original.offset)
        prefix = label_prefix(self._lineage.first_written_in(original.offset), self._partition)
        return (*inherited_headers(original), (name, b"%b%d" % (prefix, original.offset)))
