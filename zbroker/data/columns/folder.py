"""Manages one SQL reader's files in the state folder: it creates them, shares them, and links those of other readers.

Converting records to Parquet is slow, so the readers of one account share the converted files, called parts. Any
process may remove a shared file at any time. So each reader has a locked folder of its own. It writes a new part there,
and then publishes it by a hard link in the partition's shared directory. To read another reader's part, it makes a hard
link in the other direction (`pin`), which keeps the file for as long as it is needed.

The shared directory is `topics/TOPIC_ID/RECIPE/PARTITION`. The *recipe* is a digest of zbroker's version and the
topic's schema, since both decide how a value is decoded.

What always holds:

- A file gets its shared name only when it is complete.
- Nothing is shared unless only this account can open the state folder.
- No file is shared while less than a tenth of the disk is free. If a node may run on this machine, no private file is
  begun then either. Such parts stay in memory, and beyond `MEMORY_BYTES_MAX` the reader fails with `NoRoom`.

Nothing is flushed. After a power cut, a file's seal shows the damage, and its records are converted again.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import shutil
import socket
import tempfile
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from zbroker.base.local_state import local_state_folder
from zbroker.base.system.locks import create_locked, lock_file, remove_locked_file
from zbroker.base.system.users import make_private
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.admin.operations import metadata
from zbroker.data.archive.checked_files import CheckedFiles
from zbroker.data.columns.cleaning import remove_deleted
from zbroker.data.columns.parts import Part
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.shared import column_files
from zbroker.shared.column_files import LABEL, LOCK, READERS, TOKEN, TOPICS, FileName, lacking_bytes
from zbroker.version import __version__

FILE_RECORDS_MIN = 4096
"""Fewer records stay in memory, unless they close a hole between files."""
FILE_RECORDS_MAX = 500_000
"""A conversion ends its file at this weight. Larger files mean fewer files, but a longer wait for the first."""
MEMORY_BYTES_MAX = 64 << 20
"""While the disk has no room, parts stay in memory up to this size."""
TEST_VARIABLE = "ZBROKER_TEST_FILE_RECORDS"
"""Sets the records of a new file, so that tests have many files, also in other processes."""

_USED_S = 86_400
"""A folder's time of last use is updated at most this often. Unused folders are removed only after weeks."""


class NoRoom(OSError):
    """A part can be kept neither in a file nor in memory."""

    def __init__(self, folder: Path, cause: str) -> None:
        super().__init__(
            f"the records for SQL cannot be written to {folder} ({cause}); free space there, name another folder in "
            "ZBROKER_STATE_DIR, or read a shorter period"
        )


class ColumnFolder:
    """One reader's files. If the state folder is read-only, they lie among the system's temporary files.

    Attributes:
        files: the file system that DuckDB needs for the parts.
        records_min: the weight from which a part is worth a file.
        records_max: the weight at which a conversion ends its file.
    """

    def __init__(self) -> None:
        self.files = CheckedFiles()
        chosen = int(os.environ.get(TEST_VARIABLE) or 0)
        self.records_min = chosen or FILE_RECORDS_MIN
        self.records_max = chosen or FILE_RECORDS_MAX
        self.root = local_state_folder(column_files.SQL_PART) / column_files.FOLDER
        self._is_trusted = self._make_root()
        self._own: Path | None = None
        self._stack = contextlib.ExitStack()
        self._close = weakref.finalize(self, self._stack.close)
        self._hosts: list[str] | None = None
        self._in_memory: weakref.WeakSet[Part] = weakref.WeakSet()

    def clean(self, client: Admin) -> None:
        """Removes the deleted records of all topics, the files that nobody uses, and those of dead readers."""
        if self._is_trusted:
            column_files.remove_unused(self.root)
            column_files.give_way(self.root)
            with contextlib.suppress(ZBrokerError):
                self._hosts = [node.host for node in run_operation(client, lambda: remove_deleted(self.root)).nodes]

    def close(self) -> None:
        """Removes the reader's own files and links. Otherwise that happens when this object is no longer used."""
        self._close()

    def shared_dir_of(self, topic: messages.Topic, partition: int) -> Path | None:
        """Returns the folder of a partition's shared files, or None if there can be no such files."""
        recipe = self.recipe_of(topic)
        return recipe / str(partition) if recipe and topic.settings["cleanup"] == "delete" else None

    def recipe_of(self, topic: messages.Topic) -> Path | None:
        """Returns the folder for all that this version makes of a topic, or None if nothing can be shared."""
        if not (self._is_trusted and TOKEN.fullmatch(topic.topic_id)):
            return None
        # Another version may decode a value differently.
        recipe = hashlib.sha256(msgspec.msgpack.encode((__version__, topic.schema))).hexdigest()[:16]
        return self.root / TOPICS / topic.topic_id / recipe

    def make_shared_dir(self, shared_dir: Path, client: Admin, topic: messages.Topic) -> bool:
        """Creates a partition's folder, and returns whether that was possible."""
        try:
            if not self._make_root():
                return False
            shared_dir.mkdir(parents=True, exist_ok=True)
            if not (shared_dir.parent.parent / LABEL).exists():
                cluster_id = run_operation(client, lambda: metadata([])).cluster_id
                column_files.write_label(shared_dir.parent.parent, cluster_id, topic.name)
        except OSError:
            return False
        return True

    def mark_used(self, shared_dir: Path) -> None:
        """Updates the modification time of the recipe's folder, so that cleaning does not remove it as unused."""
        with contextlib.suppress(OSError):
            if time.time() - shared_dir.parent.stat().st_mtime > _USED_S:
                os.utime(shared_dir.parent)

    def own_folder(self) -> Path:
        """Returns this reader's locked folder. If the reader is killed, an erasure or the next reader removes it."""
        if self._own is None or not (self._own / LOCK).exists():  # somebody may have emptied the state folder
            self._own = self._make_own()
        return self._own

    def pin(self, shared: Path) -> Path:
        """Returns a link that keeps a shared file while others remove it, or the file itself if there are no links."""
        try:
            link = self._new_path()
            os.link(shared, link)
        except OSError:
            return shared
        return link

    def new_file(self) -> tuple[Path, BinaryIO] | None:
        """Returns a private file to write to, or None if the disk has no room for it."""
        with contextlib.suppress(OSError):
            path = self._new_path()
            if lacking_bytes(path.parent) > 0 and self._is_trusted:
                column_files.give_way(self.root)
            if self.has_room(path):
                return path, open(path, "xb")
        return None

    def has_room(self, path: Path) -> bool:
        """Returns whether a private file may grow: a tenth of its disk is free, or no node runs on this machine."""
        return lacking_bytes(path.parent) <= 0 or not self.is_beside_node()

    def is_beside_node(self) -> bool:
        """Returns whether a node may run on this machine."""
        return self._hosts is None or any(map(_is_own_address, self._hosts))

    def share(self, path: Path, shared_dir: Path, name: FileName) -> tuple[Path, Path | None]:
        """Offers a private file to others if possible. Returns the reader's path to the file, and the shared path."""
        shared = shared_dir / str(name)
        with contextlib.suppress(OSError):
            if lacking_bytes(shared_dir) <= 0:
                with contextlib.suppress(OSError):
                    os.link(path, shared)
                    return path, shared
                os.rename(path, shared)  # the file system has no links
                return shared, shared
        return path, None

    def keep_in_memory(self, part: Part) -> None:
        """Counts a part that should have had a file. Raises `NoRoom` if there are too many."""
        if part.size + sum(other.size for other in self._in_memory) > MEMORY_BYTES_MAX:
            raise NoRoom(self.root, "less than a tenth of the disk is free, or it cannot be written")
        self._in_memory.add(part)

    @contextlib.contextmanager
    def converting(self, shared_dir: Path, first: int) -> Iterator[bool]:
        """Locks the conversion of the records from offset `first` on, so that two readers do not both do that work.

        Yields False if another reader has the lock. Yields True otherwise, also if locking is not possible.
        """
        path = shared_dir / f"{first}.{LOCK}"
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError:
            descriptor = None
        if descriptor is None:
            yield True
            return
        is_taken = False
        try:
            try:
                lock_file(descriptor)
            except OSError as error:
                is_taken = isinstance(error, BlockingIOError)
            yield not is_taken
        finally:
            if is_taken:
                os.close(descriptor)
            else:
                remove_locked_file(descriptor, path)

    def _make_root(self) -> bool:
        """Returns whether the folder exists, and only this account can open it."""
        try:
            with contextlib.suppress(FileExistsError):
                self.root.mkdir(0o700, parents=True)
            return make_private(self.root)
        except OSError:
            return False

    def _new_path(self) -> Path:
        return self.own_folder() / f"{secrets.token_hex(8)}.parquet"

    def _make_own(self) -> Path:
        own = None
        if self._is_trusted and self._make_root():
            with contextlib.suppress(OSError):
                (self.root / READERS).mkdir(exist_ok=True)
                own = Path(tempfile.mkdtemp(prefix="", dir=self.root / READERS))
        if own is None:
            column_files.remove_dead_temporary_readers()
            own = Path(tempfile.mkdtemp(prefix=column_files.TEMPORARY_PREFIX))
        self._stack.callback(shutil.rmtree, own, ignore_errors=True)
        self._stack.enter_context(create_locked(own / LOCK))
        return own


def _is_own_address(host: str) -> bool:
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, UnicodeError):
        return False
    return True
