"""Finds the logs at or below a path, for commands that inspect a data folder's files without a running node.

The user may name a whole data folder, a partition's folder or one segment. The data folder around such a path is
recognized by its `node.json` or its journal. A topic's folder is named by the topic's id, so the topics' names are read
from the metadata log.

After a power failure, the newest records may be only in the journal. `completed_by_journals` shows the logs as they
would be after its replay, and writes nothing.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from zbroker.core.broker.partitions.partition import TOPICS_FOLDER
from zbroker.core.log import cut_off, file_names, inventory, set_aside
from zbroker.core.log.cleaner.state import segment_paths
from zbroker.core.log.files import Files
from zbroker.core.log.journal import frames, inspection
from zbroker.core.log.packs.view import PackedFiles, view_of
from zbroker.core.log.segment import DamagedRange
from zbroker.core.log.verifier import scan_segment
from zbroker.core.metadata.bootstrap import FOLDER as METADATA
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import TopicCreated, TopicDeleted, decode
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import DataFolderError, ZBrokerError
from zbroker.node.disk.data_folder_info import IDENTITY
from zbroker.node.disk.files import RealFiles
from zbroker.protocol.batch import decode_records

LEVELS_UP = 4
"""How many levels above a segment its data folder may be."""


class LogFolder(NamedTuple):
    """A partition's folder, or one segment in it."""

    root: Path
    folder: str
    """The path below `root`."""
    topic: str = ""
    """The topic's name, or its id if the name is not known."""
    partition: int = 0
    segment: str | None = None
    view: Files | None = None
    """What is read in place of the files below `root`: a journal's entries, or segments completed by them."""

    @property
    def title(self) -> str:
        """How the output names the log."""
        return f"{self.topic}/{self.partition}" if self.topic else self.folder

    @property
    def files(self) -> Files:
        """The files below `root`, with packed segments under their plain names."""
        return PackedFiles(RealFiles(str(self.root), descriptors=8)) if self.view is None else self.view

    def stored_path(self, segment: str) -> str:
        """Returns the path below `root` of the plain or packed file that holds a segment."""
        return view_of(self.files).stored_path(segment)

    def segments(self) -> list[str]:
        """The segments' paths below `root`, in the order of their offsets."""
        if self.segment is not None:
            return [self.segment]
        return [path for _, path in segment_paths(self.files, self.folder)]


def find_logs(path: Path, *, may_be_none: bool = False) -> list[LogFolder]:
    """The logs at or below a path.

    Raises:
        DataFolderError: there is none.
    """
    if not path.exists():
        hint = " (a partition gets its folder with its first record)" if "topics" in path.parts else ""
        raise DataFolderError(f"there is no {path}{hint}; give a .log file, or a folder with logs")
    whole = _absolute(path)
    names: dict[Path, dict[str, str]] = {}
    if whole.is_file():
        if not file_names.is_segment(whole.name):
            raise DataFolderError(
                f"{path} is not a segment; expected a name of 20 digits and .log or .pack, or a folder"
            )
        found = _log_folder(whole.parent, names)
        return [found._replace(segment=f"{found.folder}/{file_names.plain_name(whole.name)}")]
    found_folders = dict.fromkeys([*_partition_folders(whole), *_listed_folders(whole)])
    folders = [_log_folder(folder, names) for folder in found_folders]
    if not folders and not may_be_none:
        raise DataFolderError(f"there is no log in {path}; give a .log file or a data folder")
    return folders


def find_journaled_logs(path: Path, warn: Callable[[str], None]) -> list[LogFolder]:
    """Returns the parts of logs that are in the journal at a path, and in set-aside journals below the path."""
    whole = _absolute(path)
    data = _data_folder(whole)
    aside = f"{frames.FOLDER}-*/{frames.NAME}"
    journals = [*whole.glob(frames.NAME), *whole.glob(aside), *whole.glob(f"{set_aside.FOLDER}/{aside}")]
    names = read_topic_names(data) if data is not None and journals else {}
    found = []
    for journal in sorted(journals):
        if not journal.is_file() or journal.stat().st_size == len(frames.PLACEHOLDER):
            continue
        contents = frames.read(LogFolder(journal.parent, "").files, journal.name)
        if contents.is_damaged:
            warn(
                f"{journal} is damaged. Only the records of its intact frames are shown. A node's start puts these "
                "into their topics, so do not produce them again"
            )
        entries = inspection.as_segments(contents.runs)
        for folder in sorted({run.folder for run in contents.runs}):
            _, topic_id, partition = folder.split("/")
            found.append(LogFolder(journal, folder, names.get(topic_id, topic_id), int(partition), view=entries))
    return found


@contextlib.contextmanager
def completed_by_journals(folders: Sequence[LogFolder], warn: Callable[[str], None]) -> Iterator[list[LogFolder]]:
    """Yields the same logs, with the records that are only in a journal, as after a power failure.

    Raises:
        DataFolderError: at the end, if a journal is damaged or lost.
    """
    views = {}
    damaged = []
    for root in dict.fromkeys(folder.root for folder in folders if folder.folder.startswith(f"{TOPICS_FOLDER}/")):
        files = LogFolder(root, "").files
        contents = frames.read(files)
        # A journal may look damaged while a node writes it, but then it has changed by the second reading.
        if contents.is_damaged and frames.read(files) == contents:
            damaged.append(
                f"the journal in {root} is damaged or lost, so the logs may lack their newest records; put an intact "
                f"{frames.PATH} back if you have it, start the node, and see docs/guides/recovery.md"
            )
        views[root] = inspection.as_replayed(files, inspection.missing_runs(files, contents.runs))
    try:
        yield [folder._replace(view=views.get(folder.root)) for folder in folders]
    except Exception:
        for sentence in damaged:  # the journal may be the cause of the logs' damage
            warn(sentence)
        raise
    if damaged:
        raise DataFolderError(damaged[0])


def _partition_folders(path: Path) -> Iterator[Path]:
    for folder, inner, names in os.walk(path):
        if cut_off.FOLDER in inner:
            inner.remove(cut_off.FOLDER)  # its torn writes say nothing about the logs
        inner[:] = [name for name in inner if not name.endswith(file_names.KEPT_TAIL)]
        inner.sort(key=lambda name: (not name.isdigit(), int(name) if name.isdigit() else 0, name))
        if "checkpoint" in names or "epochs" in names or any(map(file_names.is_segment, names)):
            yield Path(folder)


def _listed_folders(path: Path) -> list[Path]:
    """Returns the folders at or below a path that have to exist, by the inventory of their data folder."""
    data = _data_folder(path)
    if data is None:
        return []
    listed = (data / folder for folder in inventory.listed_folders(LogFolder(data, "").files))
    return [folder for folder in listed if folder.is_relative_to(path)]


def _absolute(path: Path) -> Path:
    """Returns the absolute path by which a data folder's journal and inventory know a log."""
    whole = path.absolute()
    if ".." not in whole.parts and _data_folder(whole) is not None:
        return whole  # a link inside the data folder may lead to another disk
    resolved = Path(os.path.realpath(path))
    return whole if _data_folder(resolved) is None else resolved


def _data_folder(folder: Path) -> Path | None:
    """Returns the data folder that a folder is, or is in."""
    above = [folder, *folder.parents][: LEVELS_UP + 1]
    return next((each for each in above if (each / IDENTITY).is_file() or os.path.isfile(each / frames.PATH)), None)


def _log_folder(folder: Path, names: dict[Path, dict[str, str]]) -> LogFolder:
    """A partition's folder with its topic's name.

    Args:
        names: topics' names by id, for each data folder that was already read.
    """
    data = _data_folder(folder)
    if data is None or data == folder:
        return LogFolder(folder.parent, folder.name)
    if data not in names:
        names[data] = read_topic_names(data)
    relative = folder.relative_to(data).as_posix()
    if folder.name.isdecimal() and folder.parent != data:
        topic_id = folder.parent.name
        return LogFolder(data, relative, names[data].get(topic_id, topic_id), int(folder.name))
    return LogFolder(data, relative)


def read_topic_names(data: Path, *, with_deleted: bool = True) -> dict[str, str]:
    """Topics' names by id, from the snapshot and the log of a data folder's metadata. Skips what is damaged."""
    folder = LogFolder(data, METADATA)
    files = folder.files
    topics: dict[str, str] = {}
    with contextlib.suppress(ZBrokerError):
        topics.update((topic.topic_id, topic.name) for topic in read_snapshot(folder).topics.values())
    for segment in folder.segments():
        for found in scan_segment(files, segment):
            if isinstance(found, DamagedRange) or not found.payload_intact or found.header.is_control:
                continue
            with contextlib.suppress(ZBrokerError):
                for row in decode_records(found.data, 0, found.header):
                    record = decode(row[2]) if row is not None else None
                    if isinstance(record, TopicCreated):
                        topics[record.topic_id] = record.name
                    elif isinstance(record, TopicDeleted) and not with_deleted:
                        topics.pop(record.topic_id, None)
    return topics


def read_snapshot(metadata: LogFolder) -> ClusterState:
    """The state in a metadata log's snapshot, or an empty one if there is no snapshot.

    Raises:
        DataDamaged, UnsupportedVersion: it cannot be read.
    """
    path = f"{metadata.folder}/{snapshot_file.NAME}"
    size = metadata.files.size(path)
    if size < 0:
        return ClusterState()
    return snapshot_file.decode(metadata.files.read(path, 0, size), path).state
