"""Reads a data folder's node, cluster and topics, checks that a node may use it, and recognizes the oldest format.

A starting node locks its folder and records the start (`DataFolder`). These functions take no lock and write nothing,
so that they also work while a node uses the folder. They refuse a folder of another node, of a newer format, or with
foreign files.

Two releases came before 0.2.0, and both wrote format 1 into `node.json`. A folder of the *first* has other files and
batch headers, and has to be migrated. A folder of the *second* can be used as it is. If the second release was started
on a folder of the first, it failed, but only after it had replaced `node.json`. If the node had been killed, it also
truncated the metadata log. `is_of_first_release` recognizes both accidents.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from zbroker.base.folder_check import describe_contents
from zbroker.core.broker.partitions.partition import TOPICS_FOLDER
from zbroker.core.log import checkpoint, durable_file, file_names
from zbroker.core.metadata.bootstrap import FOLDER as METADATA_FOLDER
from zbroker.core.metadata.bootstrap import NAME as CLUSTER_ID
from zbroker.core.metadata.bootstrap import LoadClusterIdentity
from zbroker.errors import DataFolderError, ZBrokerError
from zbroker.node.disk.disk_reserve import NAME as RESERVE
from zbroker.node.disk.disk_reserve import PACKS_NAME as PACK_RESERVE
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.spare_files import NAME as SPARES
from zbroker.protocol import batch
from zbroker.shared.placement.machines import SEVERAL_NODES
from zbroker.version import written_by

FORMAT = 2
"""The format of new and of migrated folders.

The two releases before 0.2.0 both said 1. The second one's folders have the layout of format 2, and keep their number,
so that an upgrade can be undone. The first one's are recognized by `is_of_first_release`, and migrated.
"""
JOURNAL_FORMAT = 3
"""The format of a folder that has had a journal. Older releases would not replay it, and check only this number."""
PACKS_FORMAT = 4
"""The format of a folder that has had packed segments. Older releases would take those segments for lost."""
LOCK, IDENTITY = "lock", "node.json"
PARTIAL = "node.partial"
FIRST_CLUSTER_ID = "cluster"
"""The first release's name of the file with the cluster's id."""
LOG_FOLDERS = (METADATA_FOLDER, TOPICS_FOLDER)
"""Folders with data. A data folder that has one of them must have an identity too."""
IGNORED = (LOCK, PARTIAL, RESERVE, PACK_RESERVE, SPARES)
"""Files that a folder without an identity may have: they hold no data."""


class Identity(msgspec.Struct, omit_defaults=True):
    """The content of `node.json`.

    Attributes:
        software: the version of zbroker that ran here last.
        disk_id: random, and chosen with the folder. By it, the cluster notices a node that is back with another disk.
        start: the time of the last start, in seconds since the epoch. It grows with every start, whatever the clock.
        clean: the disk token at the last shutdown if that was clean, and else 0.
        migrating: the files of a migration are written, and perhaps not all in place yet.
        open: the node comes from the first release, which had no keys, and has let other machines in ever since.
        starts: only the first release counted its starts.
    """

    format: int
    node: str
    disk_id: str
    software: str = ""
    start: int = 0
    clean: int | bool = 0
    migrating: bool = False
    open: bool = False
    starts: int | None = None


_SECOND_CHECKPOINT_FIELDS = 7
"""How many fields the second release's checkpoint has."""


class _Format(msgspec.Struct):
    """What `node.json` has in every format."""

    format: int
    software: str = ""


def read_identity(folder: Path, node: str) -> Identity | None:
    """Reads `node.json`. None means that there is none, and that the node may use the folder as its own.

    Raises:
        DataFolderError: the node cannot use the folder; the sentence says what to do.
    """
    file = folder / IDENTITY
    try:
        text = file.read_text(encoding="utf-8")
    except FileNotFoundError:
        if folder.exists():
            _check_is_free(folder)
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise DataFolderError(f"{file} cannot be read: {error}") from None
    try:
        _check_format(folder, msgspec.json.decode(text, type=_Format))
        known = msgspec.json.decode(text, type=Identity)
    except msgspec.MsgspecError:
        raise DataFolderError(
            f"{file} is damaged; restore it from a copy, or name another folder with `data:`"
        ) from None
    if known.node != node:
        raise DataFolderError(
            f"the data folder {folder} belongs to node {known.node!r}, not to {node!r}; "
            f"name another folder with `data:`. {SEVERAL_NODES}"
        )
    return known


def _check_format(folder: Path, found: _Format) -> None:
    if not 1 <= found.format <= PACKS_FORMAT:
        raise DataFolderError(
            f"the data folder {folder} has format {found.format}, and this version knows {PACKS_FORMAT}; "
            f"start {written_by(found.software)}, or a newer one"
        )


def is_of_first_release(folder: Path, identity: Identity | None) -> bool:
    """Whether the folder has to be migrated, or its migration finished.

    Raises:
        DataFolderError: the second release was started on this folder of the first, and has truncated its metadata.
    """
    if identity is None or identity.format != 1:
        return identity is not None and identity.migrating
    if identity.starts is not None:
        return True
    # `node.json` is the second release's, but that may have replaced it in a folder of the first. So the metadata log
    # decides. If its first batch has an intact header of today's form, the first release has not written it.
    metadata = folder / METADATA_FOLDER
    if not (metadata / FIRST_CLUSTER_ID).exists():
        return False
    for segment in sorted(metadata.glob(f"*{file_names.LOG}"))[:1]:
        with segment.open("rb") as file, contextlib.suppress(ZBrokerError):
            head = file.read(batch.HEADER_SIZE)
            if batch.header_intact(head, 0, batch.read_header(head)):
                return False
    if (metadata / CLUSTER_ID).exists():
        _check_metadata_is_whole(folder)
    return True


def _check_metadata_is_whole(folder: Path) -> None:
    """Raises `DataFolderError` if the second release has truncated the first release's metadata log.

    It does so at the checkpoint of a log that was not closed. It then saves the checkpoint in its own form, which has
    one field less than the first release's, and so shows the accident.
    """
    with contextlib.closing(RealFiles(folder, descriptors=1)) as files:
        body = durable_file.load(files, f"{METADATA_FOLDER}/{file_names.CHECKPOINT}", checkpoint.MAGIC)
    if body is not None and len(msgspec.msgpack.decode(body)) == _SECOND_CHECKPOINT_FIELDS:
        raise DataFolderError(
            f"the data folder {folder} is of the first release (8316e9e), and the second (450fbdc) was started on it, "
            "which cuts the metadata of a node that was killed. Put the folder back from a copy; or, if other voters "
            "are whole, start this node on an empty folder. To go on with the metadata that are left, perhaps without "
            f"some topics, remove {folder / METADATA_FOLDER / CLUSTER_ID}"
        )


def stays_open(folder: Path, node: str) -> bool:
    """Whether the node may let other machines in without keys, as it did in the first release.

    Raises:
        DataFolderError: the node cannot use the folder.
    """
    try:
        identity = read_identity(folder, node) if folder.is_dir() else None
        return identity is not None and (identity.open or is_of_first_release(folder, identity))
    except OSError as error:
        raise DataFolderError(f"the data folder {folder} cannot be read: {error.strerror}") from None


def _check_is_free(folder: Path) -> None:
    log_folders = [name for name in LOG_FOLDERS if (folder / name).exists()]
    if log_folders:
        raise DataFolderError(
            f"the data folder {folder} has lost its {IDENTITY}, which says whose {' and '.join(log_folders)} it has; "
            f"put that file back from a copy, or name another folder with `data:`"
        )
    others = describe_contents(folder, IGNORED)
    if others:
        nodes = sorted(identity.parent for identity in folder.glob(f"*/{IDENTITY}"))
        remedy = f"one that is there is {nodes[0]}" if nodes else "a new one in it will do"
        raise DataFolderError(
            f"the data folder {folder} is not empty and has no {IDENTITY} ({others}); name a folder of the "
            f"node's own with `data:`, {remedy}"
        )


def cluster_id(folder: Path) -> str:
    """The id of the cluster that the folder belongs to; empty if the folder is new.

    Raises:
        DataFolderError: the file with the cluster id is damaged.
        OSError: the file cannot be read.
    """
    request = LoadClusterIdentity(owner=METADATA_FOLDER, lane="metadata")
    with contextlib.closing(RealFiles(folder, descriptors=1)) as files:
        identity = request.run(files)
    return "" if identity is None else identity.cluster


def topic_ids(folder: Path) -> list[str]:
    """The ids of the topics that have partitions in the folder."""
    return RealFiles(folder).list(TOPICS_FOLDER)


def summarize(folder: Path, node: str) -> str:
    """The folder's cluster, or that the folder is new, for the first line of the node's log.

    A damaged folder is only "not readable" here: the start of the node reports the error itself.
    """
    try:
        if is_of_first_release(folder, read_identity(folder, node)):
            return "of the first release"
        cluster = cluster_id(folder)
    except (OSError, ZBrokerError):
        return "not readable"
    return f"of cluster {cluster}" if cluster else "new: there are no records in it"
