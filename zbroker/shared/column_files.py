"""Defines the names in the folder where SQL readers cache topics as Parquet files, and removes outdated files.

A *reader* is a query, a view or the SQL port. The readers of one account share the files, which outlive them. So
somebody has to remove the files whose records were deleted, erased or compacted away, the leftovers of killed readers,
and any file when the disk gets full. Both readers and nodes do that with this module.

A *recipe* is a digest of zbroker's version and the topic's schema, which together decide how records are converted.

    columns/topics/<topic id>/label                    the cluster's id and the topic's name
    columns/topics/<topic id>/<recipe>/<partition>/<first>_<end>_<oldest>_<newest>[_<erasure>]_<token>.parquet
    columns/topics/<topic id>/<recipe>/snapshot/…      the newest values of a compacted topic's only partition
    columns/readers/<token>/                           one reader's lock, links, private files and spilled rows

Names alone decide here, so that a node can clean the folder without pyarrow. Any file may go at any time, and any step
may fail without harm. Nothing is removed that lacks such a name, and no symbolic link is followed.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from zbroker.base.local_state import local_state_path
from zbroker.base.system.locks import lock_file
from zbroker.protocol.erasures import Rule, erasure_mark
from zbroker.protocol.messages import Erasure

SQL_PART, VIEWS_PART = "sql", "views"
"""The parts of an account's state folder that have `columns`, and the databases of views."""
FOLDER = "columns"
TOPICS = "topics"
READERS = "readers"
LABEL = "label"
LOCK = "lock"
SNAPSHOT, RAW_SNAPSHOT = "snapshot", "snapshot-raw"
UNUSED_S = 30 * 86_400
"""A recipe's files go if no reader has used them for so long."""
RESERVED_PART = 10
"""No file takes the last tenth of a disk."""

TOKEN = re.compile(r"[0-9A-Za-z_-]{8,64}", re.ASCII)
"""The names of topics' folders, recipes and readers."""
VIEW_CACHE_PREFIX = "view-cache-"
VIEW_CACHES = re.compile(rf"{VIEW_CACHE_PREFIX}\w+", re.ASCII)
"""The folders with the databases of views and of the SQL port. In a node's state folder, they lie beside `columns`."""

TEMPORARY_PREFIX = "zbroker-columns-"
_TEMPORARY = re.compile(rf"({TEMPORARY_PREFIX}|{VIEW_CACHE_PREFIX})\w+", re.ASCII)
"""The folders of readers whose state folder cannot be written."""
_STARTING_S = 600
"""A reader takes its lock within this time."""
_NAME = re.compile(r"(\d+)_(\d+)_(-?\d+)_(-?\d+)(?:_([0-9a-f]+))?_([0-9a-f]+)\.parquet", re.ASCII)
_NUMBER = re.compile(r"\d+", re.ASCII)
_SNAPSHOTS = re.compile(f"{SNAPSHOT}|{RAW_SNAPSHOT}")


class FileName(NamedTuple):
    """What a file's name says.

    Attributes:
        first, end: the offsets, without `end`.
        oldest, newest: the lowest and the highest timestamp.
        erasure: from `mark_of`. The file has no record of that erasure, or of an earlier one.
        token: makes sure that a name never stands for other bytes.
    """

    first: int
    end: int
    oldest: int
    newest: int
    erasure: str
    token: str

    def __str__(self) -> str:
        return f"{'_'.join(filter(None, map(str, self)))}.parquet"


class TopicFolder(NamedTuple):
    """The files of one topic. `cluster_id` and `name` are empty if the label is lost."""

    path: Path
    cluster_id: str
    name: str

    @property
    def topic_id(self) -> str:
        """The topic's id."""
        return self.path.name

    def partitions(self) -> Iterator[tuple[int, Path]]:
        """Yields the partitions' folders of all recipes, and those of snapshots."""
        yield from ((int(folder.name), folder) for folder in self._shelves(_NUMBER))
        yield from ((0, folder) for folder in self._shelves(_SNAPSHOTS))

    def snapshot_end(self) -> int | None:
        """Returns the offset at which the oldest snapshot ends; None without any."""
        return min((name.end for folder in self._shelves(_SNAPSHOTS) for name in list_files(folder)), default=None)

    def remove_unfit(self, *, compacts: bool) -> None:
        """Removes the files that were made while the topic had another `cleanup`."""
        for folder in self._shelves(_NUMBER if compacts else _SNAPSHOTS):
            shutil.rmtree(folder, ignore_errors=True)

    def remove_compacted(self, compacted_below: int) -> None:
        """Removes the snapshots that may have a value which compaction has taken from the log."""
        for folder in self._shelves(_SNAPSHOTS):
            for name in list_files(folder):
                if name.end < compacted_below:
                    remove_file(folder / str(name))

    def remove(self) -> None:
        """Removes all files."""
        shutil.rmtree(self.path, ignore_errors=True)

    def remove_before(self, partition: int, start: int) -> None:
        """Removes the files that have an offset before a partition's start."""
        for number, folder in self.partitions():
            for name in list_files(folder) if number == partition else ():
                if name.first < start:
                    remove_file(folder / str(name))

    def remove_erased(self, erasures: Sequence[Erasure]) -> None:
        """Removes the files that may have an erased record."""
        for number, folder in self.partitions() if erasures else ():
            erased = ErasedFiles(erasures, number)
            for name in filter(erased.includes, list_files(folder)):
                remove_file(folder / str(name))

    def _shelves(self, names: re.Pattern[str]) -> list[Path]:
        return [folder for recipe in _folders(self.path, TOKEN) for folder in _folders(recipe, names)]


class ErasedFiles:
    """Decides which of a partition's files no longer hold after a topic's erasures. All others stay in use."""

    def __init__(self, erasures: Sequence[Erasure], partition: int) -> None:
        self._erasures, self._partition = erasures, partition
        self._applied: dict[str, int | None] = {"": 0}

    def includes(self, name: FileName) -> bool:
        """Returns whether a file may have an erased record, or may lack records because of an unknown erasure."""
        erasures = self._erasures
        if name.erasure not in self._applied:
            counts = (n for n in range(len(erasures), 0, -1) if erasure_mark(erasures[n - 1].id) == name.erasure)
            self._applied[name.erasure] = next(counts, None)
        if (applied := self._applied[name.erasure]) is None:
            return True
        rules = (Rule(erasure, self._partition) for erasure in erasures[applied:])
        return any(rule.may_reach(name.first, name.oldest, name.newest) for rule in rules)


def mark_of(erasures: Sequence[Erasure]) -> str:
    """Returns `FileName.erasure` for records that were fetched with a topic's metadata; empty without erasures."""
    return erasure_mark(erasures[-1].id) if erasures else ""


def list_files(folder: Path) -> list[FileName]:
    """Returns the files of a partition, by their first offsets."""
    try:
        found = filter(None, map(_NAME.fullmatch, os.listdir(folder)))
    except OSError:
        return []
    return sorted(FileName(int(one[1]), int(one[2]), int(one[3]), int(one[4]), one[5] or "", one[6]) for one in found)


def topic_folders(root: Path) -> list[TopicFolder]:
    """Returns the folders of all topics."""
    found = []
    for path in _folders(root / TOPICS, TOKEN):
        try:
            cluster_id, name, _ = (path / LABEL).read_text("utf-8").split("\n")
        except (OSError, ValueError):
            cluster_id = name = ""
        found.append(TopicFolder(path, cluster_id, name))
    return found


def own_topic_folders(topic_ids: Container[str]) -> list[TopicFolder]:
    """Returns this account's folders of some topics."""
    return [one for one in topic_folders(local_state_path(SQL_PART) / FOLDER) if one.topic_id in topic_ids]


def remove_own_erased(topic_id: str, erasures: Sequence[Erasure]) -> None:
    """Removes this account's files that may have a topic's erased records, and all that killed readers have left."""
    for folder in own_topic_folders({topic_id}):
        folder.remove_erased(erasures)
    remove_dead_readers(local_state_path(SQL_PART) / FOLDER / READERS, TOKEN)
    remove_dead_readers(local_state_path(VIEWS_PART), VIEW_CACHES)
    remove_dead_temporary_readers()


def remove_dead_temporary_readers() -> None:
    """Removes what killed readers have left among the system's temporary files."""
    import tempfile  # a node does not need it

    with contextlib.suppress(FileNotFoundError):  # no temporary folder can be written
        remove_dead_readers(Path(tempfile.gettempdir()), _TEMPORARY)


def write_label(folder: Path, cluster_id: str, name: str) -> None:
    """Says whose files a topic's folder has."""
    (folder / LABEL).write_text(f"{cluster_id}\n{name}\n", "utf-8")


def remove_unused(root: Path) -> None:
    """Removes the folders of readers that have ended, and the files that nobody has used for a long time."""
    remove_dead_readers(root / READERS, TOKEN)
    remove_dead_readers(root.parent, VIEW_CACHES)
    for topic in topic_folders(root):
        for recipe in _folders(topic.path, TOKEN):
            if _age_s(recipe) > UNUSED_S:
                shutil.rmtree(recipe, ignore_errors=True)
        if not _folders(topic.path, TOKEN) or not topic.name:
            topic.remove()


def remove_dead_readers(parent: Path, names: re.Pattern[str]) -> None:
    """Removes the readers' folders whose locks are free."""
    for folder in _folders(parent, names):
        try:
            with open(folder / LOCK, "r+b") as lock:
                lock_file(lock.fileno())
        except FileNotFoundError:
            if _age_s(folder) < _STARTING_S:
                continue
        except BlockingIOError:
            continue
        except OSError:  # the file system has no locks
            if _age_s(folder) < UNUSED_S:
                continue
        shutil.rmtree(folder, ignore_errors=True)


def lacking_bytes(folder: Path) -> int:
    """Returns how far the free space of a folder's disk is below the reserved part; negative if there is room."""
    usage = shutil.disk_usage(folder)
    return (usage.used + usage.free) // RESERVED_PART - usage.free


def give_way(root: Path, *, takes_from_readers: bool = False) -> None:
    """Removes shared files, those with the oldest records first, until the reserved part of the disk is free.

    Args:
        takes_from_readers: whether running readers then lose their files too.
    """
    with contextlib.suppress(OSError):
        if lacking_bytes(root) <= 0:
            return
        folders = [folder for topic in topic_folders(root) for _, folder in topic.partitions()]
        shared = sorted((name.newest, folder / str(name)) for folder in folders for name in list_files(folder))
        paths = [path for _, path in shared]
        if takes_from_readers:
            paths += [path for reader in _folders(root / READERS, TOKEN) for path in reader.glob("*.parquet")]
        for path in paths:
            remove_file(path)
            if lacking_bytes(root) <= 0:
                return


def remove_file(path: Path) -> None:
    """Removes a file if that is possible."""
    with contextlib.suppress(OSError):
        path.unlink()


def _folders(parent: Path, names: re.Pattern[str]) -> list[Path]:
    try:
        with os.scandir(parent) as entries:
            return [Path(one) for one in entries if names.fullmatch(one.name) and one.is_dir(follow_symlinks=False)]
    except OSError:
        return []


def _age_s(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return 0
