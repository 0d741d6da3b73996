"""The compacted topics of a stream app in a backup: what they say, and copies that have only their live records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.manifest import SavedPartition
from zbroker.errors import AppFailed, InvalidApp, InvalidRecord
from zbroker.protocol.batch import DECODE_ERRORS, encode_batch, iter_batches, stamp
from zbroker.protocol.chunks import Batch
from zbroker.streams.task.commit_log import IDENTITY, PROGRESS
from zbroker.streams.task.progress import Progress, StateFormat
from zbroker.streams.topology import internal_topic, is_app_topic
from zbroker.streams.worker.own_records import WRITERS_KEY
from zbroker.streams.worker.registry import REGISTRY
from zbroker.topics import is_repartition_topic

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
    for piece, following in folder.batches(copy, start, READ_BYTES):
        if following > start:
            yield from (Batch(piece, at, header) for at, header in iter_batches(piece) if header.next_offset > start)


def saved_records(
    folder: BackupFolder, copy: SavedPartition, start: int = 0
) -> Iterator[tuple[int, bytes, bytes | None]]:
    """Yields the offsets, keys and values in a copy.

    A registry's former writers are left out. Restored records have no producer ids, and another cluster gives the same
    ids to other programs.
    """
    for batch in saved_batches(folder, copy, start):
        for offsets, records in batch.slices(start):
            for offset, record in zip(offsets, records, strict=True):
                if record.key != WRITERS_KEY:
                    yield offset, record.key or b"", record.value


def pack(records: Iterable[tuple[bytes, bytes]], time: int) -> Iterator[tuple[memoryview, int]]:
    """Keys and values as the batches of a log from offset 0 on, each with the offset behind it."""
    rows: list[tuple[int, bytes, bytes, tuple[()]]] = []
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
        """The log's next record."""
        if key == PROGRESS:
            self._progress = value
        elif key.startswith(IDENTITY) and not self.first_topic_id:
            number = key[len(IDENTITY) :]
            self.producer_id = int(number) if number.isdigit() and len(number) < 20 else -1
            self.first_topic_id = (value or b"").decode(errors="replace")

    def progress(self) -> Progress | None:
        """That of the last commit. Raises one of `UNREADABLE`."""
        if self._progress is None:
            return None
        msgspec.msgpack.decode(self._progress, type=StateFormat).check("its commit log")
        return msgspec.msgpack.decode(self._progress, type=Progress)
