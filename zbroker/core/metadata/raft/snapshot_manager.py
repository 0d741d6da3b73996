"""Makes snapshots of the metadata, deletes the log before them, and installs snapshots from the leader.

The order of the steps keeps all data safe in a crash. The beginning of the log is deleted only once a snapshot of it is
on disk. And the log is discarded for a leader's snapshot only once that snapshot is on disk.

========== ======================================= ========== =======================================================
state      on                                      next       effect
========== ======================================= ========== =======================================================
loading    the files are read, the log is open     idle       returns the snapshot; the owner reads the rest of the log
loading    a crash interrupted an installation,    clearing   continues it: truncates the log to its start
           and the log has records
loading    the same, and the log is empty          restarting continues it: begins the log at the snapshot's offset
loading    the same, and the log has all records   adopting   keeps the log
           of the snapshot
idle       many records since the last snapshot    saving     writes a snapshot
saving     the snapshot is on disk                 idle       moves the log's start up to the snapshot's offset
saving     the disk is full                        idle       keeps the old snapshot; tries again after as many records
idle       a leader's snapshot is complete         incoming   writes it beside the old one
incoming   it is on disk, the log has records      clearing   truncates the log to its start
incoming   it is on disk, the log is empty         restarting begins the log at the snapshot's offset
incoming   it is on disk, and the log has all      adopting   keeps the log
           records of the snapshot
incoming   the disk is full                        idle       waits until the leader offers the snapshot again
clearing   the log is truncated                    restarting begins the log at the snapshot's offset
restarting the log is truncated                    adopting   renames the new snapshot to replace the old one
adopting   that is on disk                         idle       calls `on_installed`
========== ======================================= ========== =======================================================
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import msgspec

from zbroker.core.log.events import LogEvent, LogTruncated
from zbroker.core.log.log import Log
from zbroker.core.log.os_errors import LIMIT_ERRORS
from zbroker.core.log.storage import Completion, Storage
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.raft.snapshot_file import (
    AdoptSnapshot,
    LoadedSnapshot,
    LoadSnapshot,
    SaveSnapshot,
    SnapshotsOnDisk,
)
from zbroker.core.metadata.raft.snapshot_transfer import SnapshotReceiver
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import DataDamaged, DataFolderError, ZBrokerError

State = Literal["loading", "idle", "saving", "incoming", "clearing", "restarting", "adopting"]


class SnapshotSettings(msgspec.Struct, frozen=True):
    """How much is applied before the next snapshot. A start reads at most so much of the log.

    Attributes:
        max_bytes: the size of the applied batches, in bytes.
        max_batches: the number of applied batches.
        segment_bytes: the size of the log's segments, in bytes. Whole segments are deleted after a snapshot.
    """

    max_bytes: int = 4 << 20
    max_batches: int = 10_000
    segment_bytes: int = 1 << 20


class SnapshotManager:
    """The snapshots of one node. See the module for its states.

    Attributes:
        offset: the snapshot on disk has all records below this offset; 0 if there is no snapshot.
        epoch: the epoch of the record before `offset`.
        is_loaded: whether the files on disk were read.
        receiver: the parts of a leader's snapshot that have arrived.
    """

    def __init__(
        self,
        log: Log,
        storage: Storage,
        settings: SnapshotSettings,
        *,
        on_installed: Callable[[LoadedSnapshot], None],
    ) -> None:
        """
        Args:
            on_installed: called with a leader's snapshot, once this node's log begins at the snapshot's offset.
        """
        self.state: State = "loading"
        self.offset = 0
        self.epoch = -1
        self.is_loaded = False
        self.receiver = SnapshotReceiver()
        self._log = log
        self._storage = storage
        self._settings = settings
        self._on_installed = on_installed
        self._on_disk: SnapshotsOnDisk | None = None
        self._incoming: LoadedSnapshot | None = None
        self._discard_log = False
        """Whether the whole log must be discarded, because its records contradict the leader's."""
        self._bytes = self._batches = 0
        self._waits_for_space = False

    @property
    def is_installing(self) -> bool:
        """Whether a leader's snapshot is replacing the log. Meanwhile the node can neither vote nor follow."""
        return self.state in ("incoming", "clearing", "restarting", "adopting")

    # Life ---

    def open(self) -> None:
        """Reads the snapshots on disk."""
        self._storage.submit(LoadSnapshot(owner=self._log.folder, lane="metadata"))

    def start(self) -> LoadedSnapshot | None:
        """Returns the snapshot before the log's first record; None if the log has all records. The log must be open.

        Raises:
            DataFolderError: records are missing between the snapshot and the log, so the node cannot start.
        """
        on_disk, log = self._on_disk, self._log
        assert on_disk is not None
        self._on_disk = None
        if on_disk.incoming is not None:
            self._incoming = on_disk.incoming
            self._truncate_log()
            return None
        self.state = "idle"
        own = on_disk.own
        begins_at = 0 if own is None else own.offset
        if not log.start_offset <= begins_at <= log.end_offset:
            what = "is damaged" if on_disk.damaged else f"ends at {begins_at}"
            raise DataFolderError(
                f"the metadata's snapshot {what}, and the log here has {log.start_offset} to {log.end_offset}: what "
                f"this node has promised to keep is lost; {REPLACE_NODE}"
            )
        if own is not None:
            self.offset, self.epoch = own.offset, own.epoch
            log.record_epoch_at(own.offset - 1, own.epoch)
        elif on_disk.damaged:
            # The log has all records, so the damaged snapshot can be replaced soon.
            self._bytes = self._settings.max_bytes
        return own

    def epoch_before(self, offset: int) -> int:
        """The epoch of the record before an offset, which must not be below the snapshot's."""
        return self.epoch if offset <= self.offset else self._log.epoch_at(offset - 1)

    def log_position(self) -> tuple[int, int]:
        """The epoch of the last flushed record in the log, and the offset after it."""
        end = self._log.flushed_offset
        return self.epoch_before(end), end

    # Making snapshots ---

    def on_applied(self, size: int) -> None:
        """Counts an applied batch; `size` is in bytes."""
        self._bytes += size
        self._batches += 1

    def save_if_due(self, state: ClusterState, applied: int) -> None:
        """Writes a snapshot if enough was applied since the last one, and all of it is flushed on this node."""
        settings = self._settings
        due = self._bytes >= settings.max_bytes or self._batches >= settings.max_batches
        if not due or self.state != "idle" or not self.offset < applied <= self._log.flushed_offset:
            return
        self.state = "saving"
        self._bytes = self._batches = 0
        self._save(snapshot_file.NAME, self.encode(state, applied), applied, self.epoch_before(applied))

    def encode(self, state: ClusterState, applied: int) -> bytes:
        """Encodes a snapshot of a state that has all records below the offset `applied`."""
        return snapshot_file.encode(state, applied, self.epoch_before(applied), self._log.last_run_time)

    # Installing a leader's snapshot ---

    def install(self, *, discard_log: bool) -> None:
        """Begins to replace the log with the leader's snapshot that has arrived.

        Does nothing while another step is under way; the leader then sends the snapshot again.

        Args:
            discard_log: whether the log contradicts the leader's, so that no part of it may stay.

        Raises:
            UnsupportedVersion: a newer version made the snapshot.
        """
        if self.state != "idle":
            return
        data = self.receiver.data()
        try:
            incoming = snapshot_file.decode(data, "the leader's snapshot")
        except DataDamaged:
            self.receiver.clear()
            return
        self.state = "incoming"
        self._discard_log = discard_log
        self._incoming = incoming
        self._save(snapshot_file.INCOMING, data, incoming.offset, incoming.epoch)

    def _truncate_log(self) -> None:
        """Truncates the log to its start, the first step of replacing it."""
        log, incoming = self._log, self._incoming
        assert incoming is not None
        offset = incoming.offset
        if log.start_offset <= offset <= log.end_offset and (
            (log.epoch_at(offset - 1) == incoming.epoch and not self._discard_log) or log.start_offset == log.end_offset
        ):
            self._adopt()
        elif log.end_offset > log.start_offset:
            self.state = "clearing"
            log.truncate(self, log.start_offset, keeps_tail=True)
        else:
            self._restart_log()

    def _restart_log(self) -> None:
        assert self._incoming is not None
        self.state = "restarting"
        self._log.truncate_fully(self, self._incoming.offset, self._incoming.epoch)

    def _adopt(self) -> None:
        self.state = "adopting"
        self._storage.submit(AdoptSnapshot(owner=self._log.folder, lane="metadata"))

    # Events ---

    def on_event(self, completion: Completion) -> OSError | ZBrokerError | None:
        """A disk request has ended. Returns its error if the node cannot continue."""
        request, error = completion.request, completion.error
        if isinstance(request, SaveSnapshot) and isinstance(error, LIMIT_ERRORS):
            self.state = "idle"
            self._incoming = None
            return None
        if error is not None:
            return error
        if isinstance(request, LoadSnapshot):
            self.is_loaded = True
            self._on_disk = completion.result
        elif isinstance(request, AdoptSnapshot):
            installed = self._incoming
            assert installed is not None
            self.receiver.clear()
            self.state = "idle"
            self._incoming = None
            self._bytes = self._batches = 0
            self.offset, self.epoch = installed.offset, installed.epoch
            self._log.record_epoch_at(installed.offset - 1, installed.epoch)
            self._delete_log_prefix()
            self._on_installed(installed)
        elif isinstance(request, SaveSnapshot) and self.state == "saving":
            self.state = "idle"
            self.offset, self.epoch = request.offset, request.epoch
            self._delete_log_prefix()
        elif self._log.state == "open":
            self._truncate_log()
        return None

    def on_log_event(self, event: LogEvent | None) -> None:
        """The log has reported an event."""
        if not isinstance(event, LogTruncated) or event.token is not self:
            return
        if event.error is not None:
            self._waits_for_space = True
        elif self._log.state != "open":
            return  # the node stops, and its next start continues the installation
        elif self.state == "clearing":
            self._truncate_log()
        else:
            self._adopt()

    def on_tick(self) -> None:
        """Tries again what has failed because the disk was full. Call this about every 100 ms."""
        if self._waits_for_space and self._log.state == "open":
            self._waits_for_space = False
            self._truncate_log()

    # Helpers ---

    def _save(self, name: str, data: bytes, offset: int, epoch: int) -> None:
        self._storage.submit(
            SaveSnapshot(
                owner=self._log.folder, lane="metadata", name=name, data=data, offset=offset, epoch=epoch
            )
        )  # fmt: skip

    def _delete_log_prefix(self) -> None:
        if self._log.state == "open" and self.offset > self._log.start_offset:
            self._log.retention.delete_before(self, self.offset)
