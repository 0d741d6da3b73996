"""Tracks how many of a mirror's oldest records are copies of one source. Pure, given a `History`.

A *mirror* is a topic into which a bridge copies another topic. Each copy has a *label*, a header that names its
original. When the source erases a key, the labels show which of the mirror's records are to go. Expired records have no
label left to read, although the mirror's archives and tables may still have them. These may be erased only if none can
be another writer's. So the bridge works that out while the records exist, and its group stores the result as the text
`proof`.

The prefix grows by the offsets that the bridge's writes get, and by reading the labels of records that the bridge has
not seen arrive, as after a kill. It ends at another writer's record, unless that is a tombstone in a compacted mirror.
It also ends at a record that retention, compaction or a purge has removed before its label was read. `0 <= end <=
checked_end` always holds.

For example, offsets 0 to 99 of the mirror M are copies of offsets 500 to 599 of the source S, and offset 100 is another
site's. Then `end` stays at 100, and the proof is "M/100 S/599", with the topics' ids for M and S.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.positions import History, Verdict, judge
from zbroker.client.records import Record
from zbroker.data.bridge.copy.labels import Label, original_label, source_label
from zbroker.protocol.messages import Topic

PROGRESS_OFFSETS = 1000
"""A long read reports progress, and can be stopped, after so many offsets. Doing so for each would slow it down."""
_PROOF = re.compile(r"(\w+)/([0-9]+) (\w+)/([0-9]+)")


class _Proof(NamedTuple):
    end: int
    last: Label | None


class OwnPrefix:
    """The offsets from 0 on at which one partition of a mirror has only its source's copies, in the source's order.

    Args:
        stored: earlier values of `proof`. Those of another source or mirror do not count.

    Attributes:
        end: the offset after them.
        last: the label of the last of them; None without any.
        checked_end: `end`, plus the following offsets that are known to hold no other writer's record.
        is_final: whether the prefix cannot grow, since the next record cannot be shown to be such a copy.
    """

    def __init__(self, source: Topic, sink: Topic, partition: int, stored: Iterable[str]) -> None:
        self._sink = sink
        self._partition = partition
        self._source_ids = list(Lineage(source, partition).shared_ends)
        self.end, self.last = max(map(self._parse, stored), key=lambda one: one.end, default=_Proof(0, None))
        self.checked_end = self.end
        self.is_final = False

    @property
    def proof(self) -> str:
        """What the bridge's group stores."""
        return "" if self.last is None else f"{self._sink.topic_id}/{self.end} {self.last.topic_id}/{self.last.offset}"

    def _parse(self, proof: str) -> _Proof:
        shared_ends = Lineage(self._sink, self._partition).shared_ends
        found = _PROOF.fullmatch(proof)
        if found is None or found[3] not in self._source_ids:
            return _Proof(0, None)
        end = shared_ends.get(found[1], 0)
        if not end or (end == NO_END and found[1] != self._sink.topic_id):  # an old restore has not stored its end
            return _Proof(0, None)
        return _Proof(min(int(found[2]), end), Label(found[3], self._partition, int(found[4])))

    def note_written(self, offsets: range, count: int, first: Label, last: Label) -> None:
        """Takes some copies that the bridge has written, given the offsets from the first of them to the last."""
        if offsets.start == self.checked_end and len(offsets) == count and self._is_next(first):
            self.end = self.checked_end = offsets.stop
            self.last = last

    def verify(self, sink: History) -> None:
        """Falls back to the mirror's oldest record if it has lost the last copy. Others may have got those offsets."""
        if not self.end:
            return
        found = sink.record_at(self.end - 1)
        if judge(found, lambda one: source_label(one) == self.last, compacts=sink.compacts) is not Verdict.DIFFERENT:
            return
        oldest = sink.record_at(sink.start)
        label = source_label(oldest) if isinstance(oldest, Record) else None
        self.end, self.last = (sink.start + 1, label) if self._is_own(label) else (0, None)
        self.checked_end = self.end

    def read_on(self, sink: History, topic: Topic, end: int, on_progress: Callable[[], None]) -> None:
        """Takes the mirror's further records up to an offset, for as long as they are the source's next copies.

        Args:
            topic: the mirror's present metadata.
        """
        # The mirror's tables and archives may keep a record that compaction or a purge has removed.
        hides_records = sink.compacts or any(one.is_purge for one in topic.erasures)
        for offset in range(self.checked_end, end):
            if not offset % PROGRESS_OFFSETS:
                on_progress()
            found = sink.record_at(offset)
            if not isinstance(found, Record):
                is_passed = found in ("empty", "erased") and not hides_records
            elif label := source_label(found):
                if is_passed := self._is_next(label):
                    self.end, self.last = offset + 1, label
            else:  # a retry's copy of an earlier record, or a tombstone, which can only have deleted a copy
                is_passed = self._is_own(original_label(found)) or (sink.compacts and found.value is None)
            if not is_passed:
                self.is_final = True
                return
            self.checked_end = offset + 1

    def _is_own(self, label: Label | None) -> bool:
        return label is not None and label.partition == self._partition and label.topic_id in self._source_ids

    def _is_next(self, label: Label) -> bool:
        return self._is_own(label) and (self.last is None or self._rank(label) > self._rank(self.last))

    def _rank(self, label: Label) -> tuple[int, int]:
        return self._source_ids.index(label.topic_id), label.offset
