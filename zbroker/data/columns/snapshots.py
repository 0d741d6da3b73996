"""A table's newest values as one shared file, so that a new reader need not convert a long compacted log again.

A snapshot has each key's newest value before some offset. It holds only until compaction passes that offset. Until then
the log has every value of the snapshot, and every record that replaces one. Afterwards any cleaner removes it.
"""

from __future__ import annotations

import contextlib
import itertools
import secrets
from collections.abc import Iterable
from pathlib import Path

import pyarrow as pa

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.batch_records import records_of
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.columns.parts import ColumnsDamaged, Part, PartWriter
from zbroker.data.columns.pieces import schema_of
from zbroker.data.columns.summary import Fingerprint, Summary
from zbroker.errors import OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.unreadable import unreadable_offsets
from zbroker.shared.column_files import RAW_SNAPSHOT, SNAPSHOT, ErasedFiles, FileName, list_files, mark_of, remove_file


class SnapshotSummary(Summary, frozen=True, kw_only=True):
    """Describes the newest values of some offsets. Traits may also be those of replaced values.

    Attributes:
        end: the offset up to which the log was read. Only markers lie between the last record and it.
        samples: the offsets from `sample_offsets`.
    """

    end: int
    samples: tuple[int, ...]


class Snapshot(Part):
    """The values in the order of their offsets. Only the last record may be a tombstone."""

    _summary_type = SnapshotSummary
    summary: SnapshotSummary


class Snapshots:
    """One reader's access to the snapshot of a topic's only partition.

    Args:
        raw: whether the reader needs the column `_raw`.
    """

    def __init__(self, folder: ColumnFolder, client: BatchClient, topic: messages.Topic, *, raw: bool) -> None:
        self._folder = folder
        self._client = client
        self._topic = topic
        self._raw = raw
        recipe = folder.recipe_of(topic)
        self._shelf = recipe and recipe / (RAW_SNAPSHOT if raw else SNAPSHOT)

    def take(self) -> Snapshot | None:
        """Returns the newest snapshot that holds. The check also shows that the user may read the topic."""
        if (shelf := self._shelf) is None:
            return None
        names = itertools.filterfalse(ErasedFiles(self._topic.erasures, 0).includes, list_files(shelf))
        for name in sorted(names, key=lambda name: -name.end):
            shared = shelf / str(name)
            with contextlib.suppress(ColumnsDamaged):
                snapshot = Snapshot(
                    self._folder.files, self._folder.pin(shared), 0, 1, shared=shared, has_raw=self._raw
                )
                if self.holds(snapshot.summary):
                    self._folder.note_use(shelf)
                    return snapshot
            remove_file(shared)
        return None

    def holds(self, summary: SnapshotSummary) -> bool:
        """Returns whether the log still has a snapshot's values, and every record that replaces one."""
        last = summary.last
        try:
            reply, batches = self._client.read(self._topic, 0, last.offset, size=1)
            records = [one for batch in batches[:1] for one in records_of(batch, "", 0, last.offset)]
        except ZBrokerError as error:
            if isinstance(error, OffsetOutOfRange) or unreadable_offsets(error, last.offset) is not None:
                return False
            raise
        is_whole = max(reply.compacted_below, reply.tombstones_removed_below) <= summary.end <= reply.high_watermark
        is_whole &= reply.log_start_offset <= summary.first
        return is_whole and bool(records) and Fingerprint.of(records[0]) == last

    def write(self, tables: Iterable[pa.Table], summary: SnapshotSummary, *, shares: bool) -> Snapshot | None:
        """Returns a new snapshot, or None if there is no room for it.

        Args:
            tables: the row groups, with the columns of a part.
            shares: whether other readers get it in the place of older ones.
        """
        folder, shelf = self._folder, self._shelf
        if shelf is None or not folder.make_shelf(shelf, self._client, self._topic) or not (made := folder.new_file()):
            return None
        path, file = made
        schema = schema_of((column for column, _ in summary.columns), raw=self._raw)
        doubles = {column.name for column, _ in summary.columns if column.type == "double"}
        try:
            with file, contextlib.ExitStack() as stack:
                writer = PartWriter(file, schema, doubles, is_lasting=True)
                stack.callback(writer.abandon)
                for table in tables:
                    writer.write([table.select(schema.names).cast(schema)])
                    if not folder.has_room(path):
                        raise OSError
                writer.finish(summary)
                stack.pop_all()
        except BaseException as error:
            remove_file(path)
            if isinstance(error, OSError):  # if the former snapshot has failed, its reader notices that by itself
                return None
            raise
        if not shares:
            return Snapshot(folder.files, path, 0, 1, summary=summary, has_raw=self._raw)
        return self._share(path, shelf, summary)

    def _share(self, path: Path, shelf: Path, summary: SnapshotSummary) -> Snapshot:
        for older in list_files(shelf):
            if older.end <= summary.end:
                remove_file(shelf / str(older))
        mark = mark_of(self._topic.erasures)
        name = FileName(summary.first, summary.end, summary.oldest, summary.newest, mark, secrets.token_hex(4))
        own, shared = self._folder.share(path, shelf, name)
        self._folder.note_use(shelf)
        return Snapshot(self._folder.files, own, 0, 1, summary=summary, shared=shared, has_raw=self._raw)
