"""Reads what a data folder contains without opening it: its node, its cluster and its topics.

These functions take no lock and write nothing, so that they also work while a node uses the folder.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from zbroker._util.folder_check import describe_contents
from zbroker.broker.partitions.partition import TOPICS_FOLDER
from zbroker.errors import DataFolderError, ZBrokerError
from zbroker.metadata.bootstrap import FOLDER as METADATA_FOLDER
from zbroker.metadata.bootstrap import LoadClusterIdentity
from zbroker.node.disk.disk_reserve import NAME as RESERVE
from zbroker.node.disk.files import RealFiles

FORMAT = 1
"""The folder format that this version reads and writes."""
LOCK, IDENTITY = "lock", "node.json"
PARTIAL = "node.partial"
LOG_FOLDERS = (METADATA_FOLDER, TOPICS_FOLDER)
"""Folders with data. A data folder that has one of them must have an identity too."""
IGNORED = (LOCK, PARTIAL, RESERVE)
"""Files that a folder without an identity may have: they hold no data."""


def read_identity(folder: Path, node: str) -> dict[str, Any] | None:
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
        known: dict[str, Any] = json.loads(text)
        version, owner, _ = known["format"], known["node"], known["disk_id"]
        known["start"], known["clean"] = int(known.get("start", 0)), int(known.get("clean", 0))
    except (ValueError, KeyError, TypeError, AttributeError):
        raise DataFolderError(
            f"{file} is damaged; restore it from a copy, or name another folder with `data:`"
        ) from None
    if version != FORMAT:
        raise DataFolderError(
            f"the data folder {folder} has format {version}, and this version knows {FORMAT}; "
            "start the version that wrote it, or a newer one"
        )
    if owner != node:
        raise DataFolderError(
            f"the data folder {folder} belongs to node {owner!r}, not to {node!r}; name another folder with `data:`"
        )
    return known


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
    identity = request.run(RealFiles(folder, descriptors=1))
    return "" if identity is None else identity.cluster


def topic_ids(folder: Path) -> list[str]:
    """The ids of the topics that have partitions in the folder."""
    return RealFiles(folder).list(TOPICS_FOLDER)


def summarize(folder: Path) -> str:
    """The folder's cluster, or that the folder is new, for the first line of the node's log.

    A damaged folder is only "not readable" here: the start of the node reports the error itself.
    """
    try:
        cluster = cluster_id(folder)
    except (OSError, ZBrokerError):
        return "not readable"
    return f"of cluster {cluster}" if cluster else "new: there are no records in it"
