"""Keeps a compacted topic's newest values in one shared Parquet file, so that a new reader need not convert its log.

The topic of a view or of `.to_table()` is compacted, and so gets no shared parts: compaction would outdate them. Views
and the SQL port need only each key's newest value of such a topic. A *snapshot* has those values as of an offset `end`.
A reader takes the snapshot, and converts only the records from `end` on. Only a topic with one partition has one.

A snapshot is valid only until compaction passes `end`. Until then, the log has every value of the snapshot, and every
later record that replaces one. For example, a snapshot ends at 1,000 and has key A, and offset 1,200 is A's tombstone.
Once compaction has removed that tombstone, a reader of the snapshot would show A for ever. So `holds` asks the leader
before a snapshot is used, and whoever cleans the folder removes an outdated one.

A snapshot is also invalid once an erasure applies to it, once retention has deleted its first offset, or if the log has
another record at the offset of its last one, as after a return to an old disk image. The summary has that record's
fingerprint for the comparison.

A snapshot has the file format of a part, and so is a subclass of `Part`, although it lacks the replaced records. It has
nothing to do with the snapshots of producers or of the MQTT server.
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
    """Describes the newest values of some offsets.

    The traits are those of all values that the writer has read, including replaced ones. A needless trait only costs
    time.

    Attributes:
        end: the offset up to which the log was read. Only markers lie between the last record and it.
        samples: the offsets of a few records that show a view's column types; see `view_columns.sample_offsets`.
    """

    end: int
    samples: tuple[int, ...]


class Snapshot(Part):
    """Each key's newest value, in the order of the offsets.

    Deleted keys are left out. The last record that was read is always included, so it alone may be a tombstone. The
    constructor's `0, 1` below are the partition and the generation.
    """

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
        # The recipe is the folder for this topic, its schema and this version of zbroker. None: nothing can be shared.
        recipe = folder.recipe_of(topic)
        self._shared_dir = recipe and recipe / (RAW_SNAPSHOT if raw else SNAPSHOT)

    def take(self) -> Snapshot | None:
        """Returns the newest valid snapshot, and removes newer invalid ones.

        The check fetches a record from the leader. So a user who may not read the topic gets an error, and not the
        values that another reader has left in the folder.
        """
        if (shared_dir := self._shared_dir) is None:
            return None
        names = itertools.filterfalse(ErasedFiles(self._topic.erasures, 0).includes, list_files(shared_dir))
        for name in sorted(names, key=lambda name: -name.end):
            shared = shared_dir / str(name)
            with contextlib.suppress(ColumnsDamaged):
                # `pin` makes a hard link, which keeps the file for this reader if another reader removes it.
                snapshot = Snapshot(
                    self._folder.files, self._folder.pin(shared), 0, 1, shared=shared, has_raw=self._raw
                )
                if self.holds(snapshot.summary):
                    self._folder.mark_used(shared_dir)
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
            shares: whether other readers get it in the place of older ones. False if it has a column that only replaced
                values had, which would otherwise be handed on from one snapshot to the next.
        """
        folder, shared_dir = self._folder, self._shared_dir
        if (
            shared_dir is None
            or not folder.make_shared_dir(shared_dir, self._client, self._topic)
            or not (made := folder.new_file())
        ):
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
            # Usually the disk is full. `tables` may also have failed to read the previous snapshot's file, but the
            # caller notices that damage by itself.
            if isinstance(error, OSError):
                return None
            raise
        if not shares:
            return Snapshot(folder.files, path, 0, 1, summary=summary, has_raw=self._raw)
        return self._share(path, shared_dir, summary)

    def _share(self, path: Path, shared_dir: Path, summary: SnapshotSummary) -> Snapshot:
        for older in list_files(shared_dir):
            if older.end <= summary.end:
                remove_file(shared_dir / str(older))
        # The file's name says which erasure was the topic's last when the records were read, so later ones are noticed.
        mark = mark_of(self._topic.erasures)
        name = FileName(summary.first, summary.end, summary.oldest, summary.newest, mark, secrets.token_hex(4))
        own, shared = self._folder.share(path, shared_dir, name)
        self._folder.mark_used(shared_dir)
        return Snapshot(self._folder.files, own, 0, 1, summary=summary, shared=shared, has_raw=self._raw)
