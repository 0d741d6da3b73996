"""Keeps the offsets that are committed in a transaction *pending*, until its marker commits or aborts them.

A program that reads, transforms and writes commits its input offsets in the same transaction as its results. If the
offsets took effect at once, an abort would skip those records. While a partition has a pending offset, nobody knows
where the group stands there, so a request for that offset has to be repeated (`check_stable`).

Of two commits in a partition the later one wins, whichever transaction ends first. For example, A commits offset 10 in
a transaction, and then B commits 20 in another. If B's marker comes first, A's marker must not set the group back to
10. So an offset that becomes the committed one removes those that were pending before it. It is written before they are
removed: a long decision takes several batches, and after a crash between them, the repeated marker finishes the work.

Nothing here changes the state. `offsets` decides who may commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from zbroker.core.groups.records import (
    OffsetKey,
    OffsetRecord,
    OffsetValue,
    PendingKey,
    PendingRecord,
    PendingValue,
    Record,
)
from zbroker.core.groups.state import Group, GroupsState, by_topic_id
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.errors import NotReady
from zbroker.protocol.messages import CommitOffsets, TopicPartitions
from zbroker.protocol.peer_messages import GROUP, Marker, Unfinished
from zbroker.shared.topics import TopicIdPartition


def hold(group: Group | None, records: Iterable[Record], request: CommitOffsets, number: int) -> Iterator[Record]:
    """Yields a commit's records, with its offsets turned into pending ones of the producer's transaction `number`."""
    for record in records:
        if not isinstance(record, OffsetRecord):
            yield record
            continue
        pending = {} if group is None else group.pending.get(record.key[1:], {})
        own = pending.get(request.producer_id)
        if own is None or own.number != number or not _is_late(request, own):
            order = 1 + max((each.order for each in pending.values()), default=0)
            value = PendingValue(
                record.value, request.producer_epoch, number, order, request.member_id, request.commit_number
            )
            yield PendingRecord(PendingKey(*record.key, request.producer_id), value)


def replaced(group: Group, records: Iterable[Record], request: CommitOffsets) -> Iterator[Record]:
    """Yields the tombstones of the pending offsets that a commit outside any transaction replaces.

    Raises:
        NotReady: the commit is a reset, by a client that is no member, and a partition has a pending offset. What the
            reset would skip or repeat is not known before the transaction has ended.
    """
    for record in records:
        if isinstance(record, OffsetRecord):
            if not request.member_id:
                check_stable(group, [record.key[1:]])
            stands = group.offsets.get(record.key.topic_id, {}).get(record.key.partition)
            for producer_id, value in group.pending.get(record.key[1:], {}).items():
                if not _is_late(request, value) and not _is_late(request, stands):
                    yield PendingRecord(PendingKey(*record.key, producer_id), None)


def _is_late(request: CommitOffsets, value: OffsetValue | PendingValue | None) -> bool:
    """Whether a commit is a copy of the one that made a value, or was sent before it."""
    return value is not None and request.member_id == value.member and 0 <= request.commit_number <= value.commit_number


def end(group: Group, marker: Marker, run_time: int) -> Iterator[Record]:
    """Yields the records that commit or abort a transaction's pending offsets. A repeated marker finds none left."""
    for partition, pending in sorted(group.pending.items()):
        own = pending.get(marker.producer_id)
        if own is None or own.number != marker.number:
            continue
        key = OffsetKey(group.name, *partition)
        if marker.commit:
            yield OffsetRecord(key, None if own.position is None else replace(own.position, run_time=run_time))
            earlier = sorted(other for other, value in pending.items() if value.order < own.order)
            yield from (PendingRecord(PendingKey(*key, other), None) for other in earlier)
        yield PendingRecord(PendingKey(*key, marker.producer_id), None)


def check_stable(group: Group, partitions: Iterable[TopicIdPartition]) -> None:
    """Raises `NotReady` if one of the partitions has a pending offset."""
    for partition in partitions:
        if partition in group.pending:
            raise NotReady(
                f"a transaction of producer {min(group.pending[partition])} is committing an offset of group "
                f"{group.name!r}; try again when it has ended, or see `zbroker transaction list`"
            )


def partitions_of(group: Group, catalog: TopicCatalog) -> list[TopicPartitions]:
    """The partitions with a pending offset."""
    return [
        TopicPartitions(topic_id=topic_id, topic=catalog.by_id[topic_id].name, partitions=list(numbers))
        for topic_id, numbers in by_topic_id(group.pending).items()
        if topic_id in catalog.by_id
    ]


def transactions_in(state: GroupsState) -> Iterator[tuple[Unfinished, int]]:
    """The transaction of each pending offset, and its number."""
    for group in state.groups.values():
        for pending in group.pending.values():
            for producer_id, value in pending.items():
                yield Unfinished(producer_id, value.producer_epoch, (group.name, GROUP)), value.number
