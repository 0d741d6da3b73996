"""The format of metadata snapshots, and the files that hold them.

A snapshot has the whole cluster state up to an offset, so that the log below the offset can be deleted. Damaged
snapshots are refused when they are read, and so are those of a newer version.

========= ==========================================================================================================
file      content
========= ==========================================================================================================
snapshot  this node's snapshot; the log may begin at its offset
incoming  a snapshot from the leader that replaces this node's log; while the file exists, the log is being discarded
========= ==========================================================================================================
"""

from __future__ import annotations

from typing import Any

import msgspec

from zbroker.core.log import durable_file, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.storage import StorageRequest
from zbroker.core.metadata.records import NodeRegistered, QueueState, SlowPart
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import DataDamaged, DataFolderError, UnsupportedVersion
from zbroker.protocol.batch import Buffer
from zbroker.protocol.features import ADDED, FEATURE_LEVEL
from zbroker.protocol.messages import ClusterEvent, DeletedTopic, User

MAGIC = b"ZBMS"
NAME = "snapshot"
INCOMING = "incoming-snapshot"


class SnapshotState(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The fields of `ClusterState` that a snapshot keeps. The other fields follow from these.

    An older version refuses a field that it does not know. So a new one is left out until the cluster has its level.
    """

    cluster_id: str | None
    cluster_name: str
    feature_level: int
    voters: dict[str, str]
    replacing_voter: str | None
    removed_voters: list[str]
    nodes: list[NodeRegistered]
    fenced: dict[str, str]
    disk_tokens: dict[str, int]
    drained: list[str]
    topics: list[TopicState]
    next_producer_id: int
    run_time: int
    deletion_requests: dict[str, str]
    topic_defaults: dict[str, str] | None = None
    users: dict[str, User] = {}
    users_version: int = 0
    queues: dict[str, QueueState] = {}
    origin: str = ""
    stopped_services: tuple[str, ...] = ()
    reserved_producer_id: int | None = None
    slow_nodes: dict[str, SlowPart] = {}
    leaving: tuple[str, ...] = ()
    deleted_topics: tuple[DeletedTopic, ...] = ()


class Snapshot(msgspec.Struct, frozen=True):
    """The state after all records below an offset, and the epoch of the last of these records."""

    offset: int
    epoch: int
    state: msgspec.Raw
    events: tuple[ClusterEvent, ...] = ()
    """Beside the state, so that a version that does not know them can read the snapshot."""


class _Level(msgspec.Struct):
    """The feature level, which is checked before the rest is decoded."""

    feature_level: int


_decode = msgspec.msgpack.Decoder(Snapshot).decode
_decode_level = msgspec.msgpack.Decoder(_Level).decode
_decode_state = msgspec.msgpack.Decoder(SnapshotState).decode


def encode(cluster_state: ClusterState, offset: int, epoch: int, last_run_time: int = 0) -> bytes:
    """Encodes a snapshot for a file, with its length and CRC.

    Args:
        offset: the state has all records below this offset.
        epoch: the epoch of the record before the offset; -1 if there is none.
        last_run_time: no batch below the offset has a higher run time. A leader that has only the snapshot must not
            stamp a lower one, which its followers would refuse.
    """
    fields: dict[str, Any] = {name: getattr(cluster_state, name) for name in SnapshotState.__struct_fields__} | {
        "removed_voters": list(cluster_state.removed_voters),
        "nodes": list(cluster_state.nodes.values()),
        "drained": list(cluster_state.drained),
        "topics": list(cluster_state.topics.values()),
        "run_time": max(cluster_state.run_time, last_run_time),
    }
    level = cluster_state.feature_level
    allowed = {name: value for name, value in fields.items() if ADDED.get(f"SnapshotState.{name}", 0) <= level}
    state = msgspec.Raw(msgspec.msgpack.encode(SnapshotState(**allowed)))
    return durable_file.encode(MAGIC, msgspec.msgpack.encode(Snapshot(offset, epoch, state, cluster_state.events)))


def decode(data: bytes, path: str) -> LoadedSnapshot:
    """Decodes a snapshot that `encode` has made.

    Args:
        path: the source of the data, for error sentences.

    Raises:
        DataDamaged: the snapshot is damaged.
        UnsupportedVersion: a newer version wrote the snapshot.
    """
    body = durable_file.decode(MAGIC, data, path)
    if body is None:
        raise DataDamaged(f"{path} is damaged")
    try:
        snapshot = _decode(body)
        state = _cluster_state(snapshot.state, path)
    except msgspec.MsgspecError as error:
        raise durable_file.not_understood(path, error) from None
    state.events = snapshot.events
    return LoadedSnapshot(snapshot.offset, snapshot.epoch, state)


def _cluster_state(data: Buffer, path: str) -> ClusterState:
    level = _decode_level(data).feature_level
    if level > FEATURE_LEVEL:
        raise UnsupportedVersion(
            f"{path} is of feature level {level}, and this version knows {FEATURE_LEVEL}; start the version that "
            "wrote it, or a newer one"
        )
    state = _decode_state(data)
    restored = ClusterState()
    for name in SnapshotState.__struct_fields__:
        setattr(restored, name, getattr(state, name))
    restored.removed_voters = dict.fromkeys(state.removed_voters)
    restored.nodes = {node.node: node for node in state.nodes}
    restored.drained = dict.fromkeys(state.drained)
    restored.topics = {topic.topic_id: topic for topic in state.topics}
    restored.topic_ids = {topic.name: topic.topic_id for topic in state.topics}
    restored.lowercase_names = {topic.name.lower(): topic.name for topic in state.topics}
    return restored


# Files ---


class LoadedSnapshot(msgspec.Struct, frozen=True):
    """A snapshot that was read."""

    offset: int
    epoch: int
    state: ClusterState


class SnapshotsOnDisk(msgspec.Struct, frozen=True):
    """The snapshots on a disk. With `damaged`, there is a snapshot that cannot be read."""

    own: LoadedSnapshot | None
    incoming: LoadedSnapshot | None
    damaged: bool


class LoadSnapshot(StorageRequest):
    """Reads both snapshot files."""

    def run(self, files: Files) -> SnapshotsOnDisk:
        """Returns the content of both files.

        Raises:
            DataFolderError: the incoming snapshot is damaged, and the log may already have been discarded for it.
        """
        incoming, damaged = self._load(files, INCOMING)
        if damaged:
            raise DataFolderError(
                f"{self.owner}/{INCOMING} is damaged, and the log that it was to replace may be gone; {REPLACE_NODE}"
            )
        own, damaged = self._load(files, NAME)
        return SnapshotsOnDisk(own, incoming, damaged)

    def _load(self, files: Files, name: str) -> tuple[LoadedSnapshot | None, bool]:
        path = f"{self.owner}/{name}"
        size = files.size(path)
        if size < 0:
            return None, False
        try:
            return decode(files.read(path, 0, size), path), False
        except (OSError, DataDamaged):
            return None, True


class SaveSnapshot(StorageRequest):
    """Replaces one of the snapshot files, and flushes it."""

    name: str
    data: bytes
    offset: int
    epoch: int

    def run(self, files: Files) -> None:
        """Saves the snapshot. If this fails, the old file stays.

        Raises:
            DiskFull, LimitReached: the disk still has the old snapshot.
        """
        try:
            durable_file.save(files, self.owner, self.name, self.data)
        except OSError as error:
            if os_errors.is_limit(error):
                raise os_errors.limit_error(self.owner, error) from error
            raise durable_file.mark_flush_failure(
                files, self.owner, f"saving {self.owner}/{self.name}", error
            ) from error


class AdoptSnapshot(StorageRequest):
    """Makes the leader's snapshot this node's own. The log must begin at the snapshot's offset by now."""

    def run(self, files: Files) -> None:
        """Renames the file. After that, a restart no longer discards the log."""
        try:
            files.rename(f"{self.owner}/{INCOMING}", f"{self.owner}/{NAME}")
        except OSError as error:
            raise durable_file.mark_flush_failure(
                files, self.owner, f"renaming {self.owner}/{INCOMING}", error
            ) from error
        durable_file.flush_folder(files, self.owner)
