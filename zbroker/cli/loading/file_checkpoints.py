"""Stores how far `produce --once` has loaded an input, and finds out where the next run continues.

A *checkpoint* here says how many rows of the input are loaded, and has nothing to do with a log's checkpoint. It is the
metadata of an offset in a group that is named after the topic and the input, and is committed in one transaction with
its rows. So it ends with its topic, and is in every backup. Normally, the next run just skips that many rows.

After a restore, that is not enough. A backup may have saved the groups before the records, and each partition at
another moment. The restored topic then has rows beyond the restored checkpoint, which must not be stored again. So each
record also has a *label*: a header with the input's name, and the number of the first row that was sent together with
it. The next run reads each partition backwards to the input's last label. The topic's ancestors say at which offsets
such rows may be, so it reads no others. If the checkpoint has expired, or counts rows that the backup lacks, the labels
alone decide.

For example, the checkpoint counts 100 rows, and partition 0 ends with 40 records that have the label `a.csv:151`. That
is `LastRun(first=151, count=40)`. Of the rows that belong in partition 0, the run skips all before row 151, and the
first 40 from there on.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from zlib import crc32

import msgspec

from zbroker.base.text import quote_word
from zbroker.cli.loading.key_spelling import Spelling
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.group_operations import list_groups
from zbroker.client.admin.operations import ask
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.admin.requests import GroupCoordinator
from zbroker.client.consumer.offset_committer import Transaction
from zbroker.client.lineage import NO_END, ancestors_of
from zbroker.client.loads import LABEL, group_of, read_label, uncounted_offsets
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.errors import InvalidRequest, error_from_code
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER

COLUMNS_MAX = 3500
"""The most columns of a table, since their types have to fit into an offset's metadata."""


class Checkpoint(msgspec.Struct, frozen=True):
    """How much of an input is loaded.

    Attributes:
        rows: how many rows are stored or were skipped.
        last_line: where the last of these rows begins.
        size: the bytes that were read by then. Text counts as UTF-8 with LF.
        crc: the CRC-32 of those bytes.
        column_types: as `Column.type_code` gives them.
        topic_id: differs from the topic's id after a restore.
        offsets_sum: of the group's offsets. A backup that lacks records lowers the offsets.
        key_spelling: of keys such as `1.0`. The default is for the checkpoints of 0.15.0 and before.
        writer: the load's producer id, which an erasure leaves in its batches; -1 up to 0.26.
        sent_row, sent_crc: the number of the last row that was sent, and its `key_and_time_crc`; 0 up to 0.26.
    """

    rows: int = 0
    last_line: int = 0
    size: int = 0
    crc: int = 0
    column_types: str = ""
    topic_id: str = ""
    offsets_sum: int = 0
    key_spelling: Spelling = "input"
    writer: int = -1
    sent_row: int = 0
    sent_crc: int = 0


@dataclass
class LastRun:
    """A partition's last rows: the first `count` of its rows from row `first` on. `offset` is the last one's."""

    first: int
    count: int
    offset: int = field(default=-1, compare=False)


class Start(NamedTuple):
    """What a topic has of an input.

    Attributes:
        rows: how many rows need not be sent, whatever their partition.
        runs: by partition, where it has more rows than that.
        partition_count: of the topic that got those rows.
        has_expired: whether a checkpoint has expired.
    """

    checkpoint: Checkpoint
    rows: int
    runs: dict[int, LastRun]
    partition_count: int
    has_expired: bool = False

    def is_stored(self, row: int, partition: int) -> bool:
        """Returns whether a partition has a row beyond `rows`. Ask once for each valid row, in order."""
        run = self.runs.get(partition)
        if run is None:
            return False
        if row >= run.first:
            run.count -= 1
            if not run.count:
                del self.runs[partition]
        return True

    def has_bad_row(self, row: int) -> bool:
        """Returns whether a row that is bad now was stored, by an older release or before the topic had a schema.

        Rows that are sent together have no bad row among them, so a row within the only remaining run belongs to it.
        """
        if len(self.runs) != 1:
            return False
        ((partition, run),) = self.runs.items()
        return row >= run.first and self.is_stored(row, partition)


def may_be_same_file(name: str, other: str) -> bool:
    """Returns whether two different names are paths of which one is the other's end.

    >>> may_be_same_file("./a.csv", "/data/a.csv"), may_be_same_file("room1/a.csv", "room2/a.csv")
    (True, False)
    """
    shorter, longer = sorted(map(_path_parts, (name, other)), key=len)
    return name != other and longer[-len(shorter) :] == shorter


def _path_parts(name: str) -> list[str]:
    return [part for part in re.split(r"[/\\]", name) if part not in ("", ".", "..")]


def key_and_time_crc(key: bytes | None, timestamp: int | None) -> int:
    """Returns a checksum of a row's key and own time, which the options decide as much as the input does."""
    return crc32(msgspec.json.encode([key, timestamp]))


def label(name: str, row: int) -> tuple[str, bytes]:
    """Returns the header of rows that are sent together, from a row on."""
    return LABEL, f"{name}:{row}".encode()


def find_last_run(name: str, newest_first: Iterable[Record], others: set[bytes]) -> LastRun | None:
    """Returns an input's last rows among a partition's records. Adds the names of inputs that it passes to `others`."""
    run = None
    wanted = name.encode()
    for record in newest_first:
        found = read_label(dict(record.headers).get(LABEL)) if record.headers else None
        if found is None:
            continue
        if found[0] != wanted:
            others.add(found[0])
            continue
        run = run or LastRun(found[1], 0, record.offset)
        if run.first != found[1]:
            break
        run.count += 1
    return run


class Checkpoints:
    """The checkpoints of one input in one topic."""

    def __init__(self, client: BatchClient, topic: str, name: str) -> None:
        self.name = name
        self.group = group_of(topic, name)
        self.topic = find_topic(client, topic)
        self._client = client
        self._labelled: set[bytes] = set()
        """The other inputs whose labels were seen. A restore may have brought back their rows without their groups."""

    def partition_for(self, key: bytes | None, count: int | None = None) -> int:
        """Returns a row's partition. Rows without a key share one, which keeps their order."""
        return partition_of(self.name.encode() if key is None else key, count or len(self.topic.partitions))

    def find_start(self) -> Start:
        """Returns where to continue. Call it only once earlier loads are fenced: it waits for their transactions."""
        self._client.check_commit_right(self.group, [self.topic.name])
        reply = self._fetch_offsets()
        offsets = {one.partition: one.offset for one in reply.offsets if one.offset >= 0}
        checkpoint = _decode(next(one.metadata for one in reply.offsets if one.partition == 0))
        count = len(self.topic.partitions)
        if checkpoint.topic_id == self.topic.topic_id:
            return Start(checkpoint, checkpoint.rows, {}, count)
        ancestors = ancestors_of(self.topic)
        has_expired = any(one.topic == self.topic.name for one in reply.expired)
        if not (ancestors or has_expired or offsets):
            self._refuse_other_spelling()
            return Start(checkpoint, 0, {}, count)
        if ancestors and not has_expired:
            count = len(ancestors[-1].end_offsets) or count  # partitions may have been added since
        if checkpoint.topic_id and sum(offsets.values()) >= checkpoint.offsets_sum:
            return Start(checkpoint, checkpoint.rows, self._last_runs(self._uncounted(offsets), checkpoint), count)
        if has_expired or offsets:  # the name had a checkpoint that is of no use now, so its rows may be anywhere
            places = {part.partition: [range(NO_END)] for part in self.topic.partitions}
        else:
            places = self._uncounted({})
        runs = self._last_runs(places, checkpoint)
        if not (runs or has_expired or offsets):
            self._refuse_other_spelling()
        return Start(checkpoint, 0, runs, count, has_expired)

    def commit(self, checkpoint: Checkpoint, transaction: Transaction) -> None:
        """Adds a checkpoint to a transaction, all of whose records are acknowledged."""
        if len(checkpoint.column_types) > COLUMNS_MAX:
            raise InvalidRequest(f"--once takes at most {COLUMNS_MAX:,} columns; convert the table, and use --jsonl")
        name, topic_id = self.topic.name, self.topic.topic_id
        ends = self._client.offsets(name)
        checkpoint = msgspec.structs.replace(
            checkpoint, topic_id=topic_id, offsets_sum=sum(ends.values()), writer=transaction.producer_id
        )
        text = msgspec.json.encode(checkpoint).decode()
        offsets = [
            messages.GroupOffset(
                topic=name, topic_id=topic_id, partition=partition, offset=end, metadata="" if partition else text
            )
            for partition, end in ends.items()
        ]
        request = messages.CommitOffsets(
            group=self.group,
            offsets=offsets,
            transaction=transaction.transactional_id,
            producer_id=transaction.producer_id,
            producer_epoch=transaction.producer_epoch,
            adds=True,
        )
        commit = partial(ask, request, messages.CommitOffsetsReply, GroupCoordinator(self.group))
        if refused := run_operation(self._client, commit).refused:
            raise error_from_code(refused[0].error or "internal", f"topic {name!r} was deleted during the load", {})

    def _refuse_other_spelling(self) -> None:
        """Raises if a new name looks like another path of a loaded file, whose rows it would store again."""
        prefix = group_of(self.topic.name, "")
        lists = run_operation(self._client, partial(list_groups, {}, "".join(_path_parts(self.name)[-1:])))
        groups = (one.group for each in lists.values() for one in each.groups)
        names = [group.removeprefix(prefix) for group in groups if group.startswith(prefix)]
        labelled = {name.decode(errors="replace") for name in self._labelled}
        for other in sorted({*names, *labelled}):
            if may_be_same_file(self.name, other) and (other in labelled or self._client.committed(prefix + other)):
                raise InvalidRequest(
                    f"{self.name!r} looks like another path of {other!r}, which is already loaded. If it is the same "
                    f"file, use --once {quote_word(other)}; if not, give a name that ends differently"
                )

    def _fetch_offsets(self) -> messages.FetchOffsetsReply:
        """Returns the group's offsets. Naming them makes the request wait for a transaction that is ending."""
        numbers = list(range(len(self.topic.partitions)))
        wanted = messages.TopicPartitions(topic=self.topic.name, topic_id=self.topic.topic_id, partitions=numbers)
        request = messages.FetchOffsets(group=self.group, partitions=[wanted])
        fetch = partial(ask, request, messages.FetchOffsetsReply, GroupCoordinator(self.group))
        return run_operation(self._client, fetch)

    def _uncounted(self, lowest_offsets: dict[int, int]) -> dict[int, list[range]]:
        """Returns where each partition may have restored rows beyond a checkpoint's offsets, the newest first."""
        places = {}
        for number in range(len(self.topic.partitions)):
            lowest = lowest_offsets.get(number, 0)
            ranges = uncounted_offsets(self.topic, number)
            places[number] = [range(max(lowest, one.start), one.stop) for one in ranges if one.stop > lowest]
        return places

    def _last_runs(self, places: dict[int, list[range]], checkpoint: Checkpoint) -> dict[int, LastRun]:
        """Returns the last rows at some offsets, by their labels. Raises if an erasure has removed such labels."""
        runs = {}
        writers, erased = {checkpoint.writer}, set()
        for partition, end in self._client.offsets(self.topic.name, isolation="committed").items():
            if not (ranges := places.get(partition)):
                continue
            history, lowest = PartitionHistory(self._client, self.topic, partition), ranges[-1].start
            if run := find_last_run(self.name, _records_in(history, ranges, end), self._labelled):
                runs[partition] = run
                writers.add(history.writer_at(run.offset))
            erased |= {writer for writer, offset in history.last_erased.items() if offset >= lowest}
        if (writers & erased) - {NO_PRODUCER}:
            raise InvalidRequest(
                f"the progress of {self.name!r} was not restored or has expired, and some of its last rows are erased, "
                "so it is not known which rows are loaded. Erase the input's keys and period, and load it under a new "
                "name"
            )
        return runs


def _records_in(history: PartitionHistory, newest_first: list[range], end: int) -> Iterator[Record]:
    """Yields the records of some ranges of offsets that are below `end`, the newest first."""
    for offsets in newest_first:
        for record in history.records_before(min(end, offsets.stop)):
            if record.offset < offsets.start:
                break
            yield record


def _decode(metadata: str) -> Checkpoint:
    """Returns a stored checkpoint. A reset of the group leaves none, and then the labels decide."""
    try:
        return msgspec.json.decode(metadata, type=Checkpoint)
    except msgspec.DecodeError:
        return Checkpoint()
