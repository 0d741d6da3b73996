"""Keeps lists of topics and partitions below the size that a request may have.

A node refuses a request whose *head*, the frame with its fields, is larger than `HEAD_MAX`. So a long list is split
into several requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TypeVar

import msgspec

from zbroker.client.records import TopicPartition

Value = TypeVar("Value")

LIST_BYTES_MAX = 48 * 1024
"""Bytes that a list may take. The rest of the node's `HEAD_MAX` is for the other fields."""
NAME_OVERHEAD = 5
"""Most bytes that a name takes in addition to its characters."""
PARTITION_OVERHEAD = 100
"""Most bytes that a partition takes in addition to its topic's name: topic id, offset and the names of fields."""


def names_fit(names: Iterable[str]) -> bool:
    """Whether one request can name all of these."""
    return sum(NAME_OVERHEAD + _size(name) for name in names) <= LIST_BYTES_MAX


def _encoded_size(item: object) -> int:
    return len(msgspec.msgpack.encode(item))


def split_list(items: Iterable[Value], size_of: Callable[[Value], int] = _encoded_size) -> Iterator[list[Value]]:
    """Parts that each fit into one request, in order."""
    part: list[Value] = []
    size = 0
    for item in items:
        added = size_of(item)
        if part and size + added > LIST_BYTES_MAX:
            yield part
            part, size = [], 0
        part.append(item)
        size += added
    if part:
        yield part


def split_partitions(partitions: Mapping[TopicPartition, Value]) -> list[dict[TopicPartition, Value]]:
    """Divides partitions into parts that each fit into one request, in order. There is at least one part."""
    parts = split_list(partitions, lambda tp: PARTITION_OVERHEAD + _size(tp.topic))
    return [{tp: partitions[tp] for tp in part} for part in parts] or [{}]


def _size(name: str) -> int:
    return len(name.encode(errors="replace"))
