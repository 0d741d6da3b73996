"""Defines the records of the internal topic `__queues`, and rebuilds the state of queues by replaying them.

A queue's coordinator writes each change of its state there, so that another node can take over. The state lists only
what is unfinished. For each partition, a cursor says how far the records were examined. A job before the cursor is
leased to a worker, or has an entry in a page because it is delayed, waiting or dead, or else is finished.

The topic is compacted, so each value holds the complete state of its key, and a null value deletes the key. Both are
MessagePack. The key is an array that begins with the record's kind and the queue's id, and the value is a map.

======================================================= ============================================================
`["cursor", queue id, topic id, partition]`             `CursorValue`
`["page", queue id, topic id, partition, offset // 64]` `PageValue`
`["error", queue id, topic id, partition, offset]`      `ErrorValue`
`["discard", queue id, topic id, partition, offset]`    `DiscardValue`
`["copy", queue id, topic id, partition, offset]`       `CopyValue`
`["revoke", queue id, digest in hex]`                   `RevocationValue`
`["worker", queue id, worker id]`                       `WorkerValue`, with the worker's first group of leases
`["leases", queue id, worker id, group]`                `WorkerValue`, with a further group
`["traces"]`                                            `Traces`, which belongs to no queue
======================================================= ============================================================

A topic that has left the queue and was added again has another id here: see `QueueState.stored_id`.

A later version may add fields to a value, and to the end of a `Lease`. This version ignores them. A change that must
not be ignored needs a new kind of record, which this version refuses.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS, EncodedRecord
from zbroker.protocol.messages import JobRecord
from zbroker.shared.topics import QUEUES_TOPIC

PAGE_OFFSETS = 64
"""How many consecutive offsets share a page. Stored keys and entries depend on it, so it cannot change."""

ENTRY = struct.Struct("<BBHqQ")
"""The packed form of an `Entry`."""

KIND = 3
"""The mask of the flags' bits 0 and 1, which hold one of the next three values."""
BY_RUN_TIME = 0
"""The job is due at the run time `Entry.time`."""
BY_WALL = 1
"""The job is due at the wall time `Entry.time`."""
DEAD = 2
"""The job died at the run time `Entry.time`."""
EXPIRED = 4
"""The flags' bit 2: the job's last lease expired, or the worker's pool of processes broke while the job ran.

The other bits are written as 0, and ignored.
"""


class Entry(NamedTuple):
    """A job that is set aside in a page.

    Attributes:
        slot: the job's offset modulo 64.
        flags: its kind (see `KIND`), and `EXPIRED`.
        attempts: the number of attempts that it has used.
        time: when it is due, or when it died, in ms. Its kind says by which clock.
        key: the hash of its key, or 0 if the job is not ordered by key.
    """

    slot: int
    flags: int
    attempts: int
    time: int
    key: int

    @property
    def is_dead(self) -> bool:
        """Whether the job is dead."""
        return self.flags & KIND == DEAD


class CursorValue(msgspec.Struct, omit_defaults=True, gc=False):
    """How far a partition's records have been examined.

    Attributes:
        offset: the first offset that has not been examined.
        epoch: the leader epoch of the record before `offset`, or -1 if unknown.
        epochs: the most recent leader epochs, each with its first offset. -1 stands for records that were purged
            without being read.
        valid_from: a receipt with a lower serial is from before the cursor was last rewound.
        lost: the number of jobs whose records were deleted or unreadable.
        pace: in one cursor of a queue: since when jobs are unattended, the longest job, and its day; see `pace`.
    """

    offset: int
    epoch: int = -1
    epochs: tuple[tuple[int, int], ...] = ()
    valid_from: int = 0
    lost: int = 0
    pace: tuple[int, int, int] | None = None


class PageValue(msgspec.Struct, gc=False):
    """The jobs that are set aside among 64 offsets, as packed entries. A job stays here while it is leased again."""

    jobs: bytes


class ErrorValue(msgspec.Struct, gc=False):
    """Why a job is dead."""

    text: str


class DiscardValue(msgspec.Struct, gc=False):
    """A job at or after the cursor was discarded.

    Attributes:
        epoch: the partition's leader epoch at that time. A record of a later epoch is another job: the log has lost its
            end, and has used the offset again.
    """

    epoch: int


class CopyValue(msgspec.Struct, gc=False):
    """The record of a job that is set aside, or leased again. None if it was erased during the job's lease."""

    record: JobRecord | None


class RevocationValue(msgspec.Struct, gc=False):
    """A task of Celery is revoked."""


class Traces(msgspec.Struct, frozen=True):
    """Says which topics' records a partition of `__queues` has ever copied, and when erased copies leave its files.

    A deleted copy stays in the files until the log is compacted. So after an erasure, that compaction has to be
    awaited.

    Attributes:
        topics: by topic id, the last erasure whose records are gone once the log is compacted up to `end`.
        end: where the log ended after the last erasure or deletion of such a topic; 0 before the first.
        epoch: the log's leader epoch at that time.
    """

    topics: dict[str, str] = {}
    end: int = 0
    epoch: int = -1


class Lease(msgspec.Struct, array_like=True, gc=False):
    """One attempt of a job.

    Attributes:
        tag: identifies the partition; see `partition_tag`.
        serial: `Moment.serial` when the lease was granted. It differs for each lease of a job.
        flags: as in an `Entry`.
        key: as in an `Entry`.
        since: the run time when the lease was granted.
    """

    tag: int
    offset: int
    serial: int
    attempt: int
    flags: int
    key: int
    since: int


class WorkerValue(msgspec.Struct, omit_defaults=True, gc=False):
    """One group of a worker's leases, and the number of the worker's newest request when the group last changed."""

    number: int
    leases: list[Lease] = []
    client_id: str = ""
    lease: int = 0
    """The `lease` setting that the worker was last sent, in ms, or 0 if unknown."""


class StoredPartition(msgspec.Struct):
    """What is stored of one partition of a queue: pages by their number, and all else by offset."""

    cursor: CursorValue | None = None
    pages: dict[int, bytes] = {}
    errors: dict[int, str] = {}
    discards: dict[int, DiscardValue] = {}
    copies: dict[int, bytes] = {}
    """Each an encoded `CopyValue`."""


class StoredQueue(msgspec.Struct):
    """What is stored of one queue: partitions by topic id and number, and leases by worker id and group."""

    partitions: dict[tuple[str, int], StoredPartition] = {}
    workers: dict[tuple[str, int], WorkerValue] = {}
    revoked: dict[bytes, bool] = {}
    """By the task's digest."""


encode_value = _encode = msgspec.msgpack.Encoder().encode
decode_copy = msgspec.msgpack.Decoder(CopyValue).decode
decode_traces = msgspec.msgpack.Decoder(Traces).decode
TRACES_KEY = _encode(["traces"])
_decode_key = msgspec.msgpack.Decoder(list[str | int]).decode
_decode_cursor = msgspec.msgpack.Decoder(CursorValue).decode
_decode_page = msgspec.msgpack.Decoder(PageValue).decode
_decode_error = msgspec.msgpack.Decoder(ErrorValue).decode
_decode_discard = msgspec.msgpack.Decoder(DiscardValue).decode
_decode_worker = msgspec.msgpack.Decoder(WorkerValue).decode


def hash_key(key: bytes) -> int:
    """Returns the hash that represents a key in the stored state, so it must never change. It is never 0."""
    return int.from_bytes(blake2b(key, digest_size=8).digest(), "little") or 1


def partition_tag(queue_id: str, topic_id: str, number: int) -> int:
    """Returns the number that identifies a queue's partition in leases and receipts."""
    return hash_key(f"{queue_id}/{topic_id}/{number}".encode())


def encode(key: tuple[str | int, ...], value: msgspec.Struct | None) -> EncodedRecord:
    """Returns a record in the form that a batch needs."""
    return 0, _encode(key), None if value is None else _encode(value), ()


def replay(queues: dict[str, StoredQueue], record: EncodedRecord) -> None:
    """Applies a record to the stored queues, which are indexed by id.

    Raises:
        UnsupportedVersion: this version does not know the record's kind or form.
    """
    try:
        kind, queue_id, *place = _decode_key(record[1] or b"")
        queue = queues.get(str(queue_id)) or queues.setdefault(str(queue_id), StoredQueue())
        _apply(queue, kind, place, record[2])
    except (*DECODE_ERRORS, ValueError) as error:
        raise UnsupportedVersion(
            f"{QUEUES_TOPIC} has a record that this version does not understand ({error}); start the version that "
            "wrote it, or a newer one"
        ) from None
    if not (queue.partitions or queue.workers or queue.revoked):
        del queues[str(queue_id)]


def _apply(queue: StoredQueue, kind: str | int, place: list[Any], value: bytes | None) -> None:
    if kind in ("worker", "leases"):
        if kind == "worker":
            place = [*place, 0]
        worker_id, group = place
        _put(queue.workers, (worker_id, group), value and _decode_worker(value))
        return
    if kind == "revoke":
        (digest,) = place
        _put(queue.revoked, bytes.fromhex(str(digest)), bool(value))
        return
    topic_id, number, *within = place
    partition = queue.partitions.get((topic_id, number)) or StoredPartition()
    match kind, within:
        case "cursor", []:
            partition.cursor = _decode_cursor(value) if value else None
        case "page", [int(page)]:
            _put(partition.pages, page, value and _decode_page(value).jobs)
        case "error", [int(offset)]:
            _put(partition.errors, offset, value and _decode_error(value).text)
        case "discard", [int(offset)]:
            _put(partition.discards, offset, value and _decode_discard(value))
        case "copy", [int(offset)]:
            _put(partition.copies, offset, value)
        case _:
            raise ValueError(f"its kind is {kind!r}")
    is_left = partition.cursor or partition.pages or partition.errors or partition.discards or partition.copies
    _put(queue.partitions, (topic_id, number), partition if is_left else None)


def _put(values: dict[Any, Any], key: object, value: object) -> None:
    if value:
        values[key] = value
    else:
        values.pop(key, None)
