"""A consumer with `until_end` on a topic that is compacted while it reads."""

from __future__ import annotations

from typing import Any

import pytest
from client.consumer.test_fetcher import FetcherHarness

from zbroker.protocol.batch import decode_records, encode_batch
from zbroker.protocol.messages import Produce


class SlowReader(FetcherHarness):
    """Has room for one fetch, so it reads only as fast as the test takes records."""

    def __init__(self) -> None:
        super().__init__(1, until_end=True, buffer_bytes=1, topics=("table",))
        self.topic_id = self.world.create("table", partitions=1, cleanup="compact", segment_size=4096, min_dirty=1)
        self.values: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes) -> int:
        batch = encode_batch([(0, key, value, ())], base_timestamp=0, max_timestamp=0)
        return self.world.ask(Produce(topic="table"), batch).base_offset

    def fill(self, prefix: bytes) -> None:
        for number in range(10):
            self.put(b"%b%d" % (prefix, number), bytes(2000))

    def run_until(self, condition: Any) -> None:
        for _ in range(300):
            if condition():
                return
            self.turn()
            self.world.tick(100)
        pytest.fail("the condition never held")

    def has_ended(self) -> bool:
        self.take()
        self.core.buffer.wants_room = False
        return self.core.ended and not self.core.ready

    def hand_over(self, tp: Any, batch: Any, end: int) -> None:
        rows = [row for stored in batch.batches() for row in decode_records(*stored)]
        for offset, row in enumerate(rows, batch.header.base_offset):
            if row is not None and batch.first_offset <= offset < end:
                self.values[row[1]] = row[2]


@pytest.mark.slow
@pytest.mark.parametrize(("later_key", "expected"), [(b"k", b"new"), (b"other", b"old")])
def test_the_end_moves_only_if_compaction_has_removed_a_record_before_it(later_key: bytes, expected: bytes) -> None:
    reader = SlowReader()
    reader.fill(b"before")
    reader.put(b"k", b"old")
    reader.run_until(lambda: any(item.batch for item in reader.core.ready))
    later = reader.put(later_key, b"new")
    reader.fill(b"after")
    log = reader.world.broker.partitions[reader.topic_id][0].log
    reader.run_until(lambda: log.cleaner.state.first_dirty_offset > later)
    reader.run_until(reader.has_ended)
    assert reader.values[b"k"] == expected
    assert b"other" not in reader.values
    assert b"after9" not in reader.values
