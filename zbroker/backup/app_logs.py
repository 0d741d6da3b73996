"""Reads the saved internal topics of stream apps, and builds new batches for them.

A backup needs each task's last commit to know which topics and offsets the app depends on (`app_backup`). A restore
needs it to give the app's state the new topic ids (`app_restore`). Both then write registries and commit logs anew from
keys and values, with offsets from 0 on. `pack` does that, and has nothing to do with the glossary's packs.

A registry's *former writers* are the producer ids of the app's earlier tasks, by which the app recognizes its own
results. They are handled apart from the other records, since their record has a header.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.joined_copies import read_batches
from zbroker.backup.manifest import SavedPartition
from zbroker.errors import AppFailed, InvalidApp, InvalidRecord
from zbroker.protocol.batch import (
    DECODE_ERRORS,
    EncodedRecord,
    PayloadRecord,
    encode_batch,
    iter_batches,
    stamp,
)
from zbroker.protocol.chunks import Batch
from zbroker.protocol.restored_writers import FIRST_UNIQUE_ID
from zbroker.shared.topics import is_repartition_topic
from zbroker.streams.task.commit_log import IDENTITY, PROGRESS
from zbroker.streams.task.former_writers import WRITERS_KEY, FormerWriters
from zbroker.streams.task.progress import Progress, StateFormat
from zbroker.streams.topology import internal_topic, is_app_topic
from zbroker.streams.worker.registry import REGISTRY

READ_BYTES, BATCH_BYTES = 1 << 20, 256 << 10
UNREADABLE = (AppFailed, InvalidApp, InvalidRecord, *DECODE_ERRORS)
"""What an app's records raise if a newer version of zbroker, or another program, has written them."""


def app_of(topic: str) -> str:
    """The app whose internal topic this is; empty for any other topic.

    >>> [app_of(name) for name in ("_streams.climate.pipelines", "_streams.climate.minutes.commits", "_streams.x.y")]
    ['climate', 'climate', '']
    """
    if not is_app_topic(topic):
        return ""
    app = topic.split(".")[1]
    return app if is_registry(topic) or is_commit_log(topic) or is_repartition_topic(topic) else ""


def is_registry(topic: str) -> bool:
    """Whether an app's topic is its list of pipelines."""
    return topic == internal_topic(topic.split(".")[1], REGISTRY)


def is_commit_log(topic: str) -> bool:
    """Whether an app's topic is a commit log."""
    return topic.endswith(".commits")


def saved_batches(folder: BackupFolder, copy: SavedPartition, start: int) -> Iterator[Batch]:
    """A copy's batches with records from an offset on."""
    for piece, following in read_batches(folder, copy, start, READ_BYTES):
        if following > start:
            yield from (Batch(piece, at, header) for at, header in iter_batches(piece) if header.next_offset > start)


def saved_records(
    folder: BackupFolder, copy: SavedPartition, start: int = 0
) -> Iterator[tuple[int, bytes, bytes | None]]:
    """Yields the offsets, keys and values in a copy, except for a registry's former writers."""
    for batch in saved_batches(folder, copy, start):
        for offsets, records in batch.slices(start):
            for offset, record in zip(offsets, records, strict=True):
                if record.key != WRITERS_KEY:
                    yield offset, record.key or b"", record.value


def saved_writers(folder: BackupFolder, copy: SavedPartition) -> PayloadRecord | None:
    """Returns the record with the former writers in a registry's copy, without ids that other clusters give out too."""
    records = (record for batch in saved_batches(folder, copy, 0) for _, part in batch.slices(0) for record in part)
    found = [record for record in records if record.key == WRITERS_KEY and record.value]
    if not found:
        return None
    former = FormerWriters.decode(found[-1])
    ids = [writer for writer in former.ids if writer >= FIRST_UNIQUE_ID]
    # Backups up to version 0.17.0 have dropped the header, so any of their writers may have lost its input.
    irreplaceable = former.irreplaceable.intersection(ids) if found[-1].headers else set(ids)
    return FormerWriters(ids, irreplaceable).encode()


def pack(
    records: Iterable[tuple[bytes, bytes]], time: int, writers: PayloadRecord | None = None
) -> Iterator[tuple[memoryview, int]]:
    """Yields keys and values as the batches of a log from offset 0 on, each with the offset behind it.

    Args:
        writers: a registry's `saved_writers`, which come first.
    """
    rows: list[EncodedRecord] = [(0, writers.key, writers.value, writers.headers)] if writers else []
    offset = size = 0

    def finish() -> tuple[memoryview, int]:
        batch = encode_batch(rows, base_timestamp=time, max_timestamp=time)
        stamp(batch, base_offset=offset, append_time=time, run_time=0, leader_epoch=0)
        return memoryview(batch), offset + len(rows)

    for key, value in records:
        if rows and size + len(key) + len(value) > BATCH_BYTES:
            yield finish()
            offset, size, rows = offset + len(rows), 0, []
        rows.append((0, key, value, ()))
        size += len(key) + len(value)
    if rows:
        yield finish()


class SavedTask:
    """What a task's commit log says, as far as it is read.

    Attributes:
        producer_id: with which the task writes its results; -1 before its first start.
        first_topic_id: the commit log's id at that start.
    """

    def __init__(self) -> None:
        self.producer_id, self.first_topic_id = -1, ""
        self._progress: bytes | None = None

    def take(self, key: bytes, value: bytes | None) -> None:
        """Takes the commit log's next record."""
        if key == PROGRESS:
            self._progress = value
        elif key.startswith(IDENTITY) and not self.first_topic_id:
            number = key[len(IDENTITY) :]
            self.producer_id = int(number) if number.isdigit() and len(number) < 20 else -1
            self.first_topic_id = (value or b"").decode(errors="replace")

    def progress(self) -> Progress | None:
        """Returns the progress of the last commit, or None if there is no commit. Raises one of `UNREADABLE`."""
        if self._progress is None:
            return None
        msgspec.msgpack.decode(self._progress, type=StateFormat).check("its commit log")
        return msgspec.msgpack.decode(self._progress, type=Progress)
