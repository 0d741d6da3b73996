"""Decides whether a load keeps keys such as `1.0` as the input spells them.

A load here is any `zbroker produce` that takes its keys from a field. A spreadsheet may export the id 1 as `1.0`, and
such a key normally becomes `1`, so that it matches the key that the device itself sends.

Up to 0.15.0, every load kept the spelling. A topic with such keys must go on getting them, or else each device would
have two keys, often in two partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Literal

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.records import Record
from zbroker.errors import Forbidden
from zbroker.formats.row_keys import is_float_spelling
from zbroker.formats.rows import Note, shown

STRETCHES = 64
"""A topic's keys are sampled in about so many ranges of offsets, and at least at both ends of each partition."""
STRETCH_RECORDS = 1000
STRETCH_BYTES = 1 << 20

Spelling = Literal["undecided", "input", "integer"]
"""The checkpoints of `produce --once` store these words."""


class KeySpelling:
    """One load's decision. It is made at the first key that needs it, so other loads never read the topic.

    Args:
        connect: None if no node has to answer.

    Attributes:
        choice: `--once` sets it to the choice of the earlier runs.
    """

    def __init__(self, connect: Callable[[], BatchClient] | None, topic: str, note: Note) -> None:
        self.choice: Spelling = "undecided"
        self._connect = connect
        self._topic = topic
        self._note = note
        self._reason = "this import began with that spelling"

    def is_kept(self) -> bool:
        """Returns whether keys keep the input's spelling, and says why if they do."""
        if self.choice == "undecided":
            self._reason = self._reason_to_keep()
            self.choice = "input" if self._reason else "integer"
        if self.choice == "input":
            self._note(f"keys such as 1.0 keep their spelling, and do not match keys such as 1, because {self._reason}")
        return self.choice == "input"

    def _reason_to_keep(self) -> str:
        if self._connect is None:
            return "--outbox cannot see which spelling the topic has; write the key field as an integer"
        try:
            with self._connect() as client:
                found = next(filter(is_float_spelling, _sample_keys(client, self._topic)), None)
        except Forbidden:
            return f"seeing which spelling topic {self._topic} has takes the right to read it"
        if found is None:
            return ""
        return f"topic {self._topic} already has the key {shown(found.decode())}; a new topic gets keys such as 1"


def _sample_keys(client: BatchClient, name: str) -> Iterator[bytes]:
    """Yields the keys of evenly spread stretches of each partition. These cover a small topic completely."""
    topic = find_topic(client, name)
    count = max(2, STRETCHES // len(topic.partitions))
    for partition, end in client.offsets(name, isolation="committed").items():
        history = PartitionHistory(client, topic, partition)
        start = history.start
        step = max(STRETCH_RECORDS, (end - start) // (count - 1))
        last = max(start, end - STRETCH_RECORDS)
        for first in (last, *range(start, last, step)):
            yield from _keys_at(history, range(first, min(first + STRETCH_RECORDS, end)))


def _keys_at(history: PartitionHistory, offsets: range) -> list[bytes]:
    keys = set()
    size = 0
    for record in map(history.record_at, offsets):
        if isinstance(record, Record):
            keys.add(record.key or b"")
            size += len(record.value or b"")
        if size > STRETCH_BYTES:
            break
    return sorted(keys)
