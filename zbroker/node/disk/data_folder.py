"""Opens a node's data folder: locks it, reads or creates its identity, and records this start.

Two nodes in one folder would destroy each other's logs, so a node holds the file `lock` while it runs. The *identity*
is the file `node.json`. It has the node's name, the folder's format, and a random `disk_id`, by which the cluster
notices that a node has come back with another disk.

Each start rewrites the identity as not clean. An orderly stop stores the current *disk token* there, a number that
`rollback_protection` renews with each start and stop. So the next start can tell whether everything that was written
had been flushed.

This module writes `lock`, `node.json` and the disk reserve, all at the top of the folder, and has `migration` convert a
folder of the first release.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom

import msgspec

from zbroker.base.private_folders import make_private
from zbroker.base.system import files as system
from zbroker.base.system.flush import flush, flush_folder
from zbroker.base.system.locks import lock_file
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.log import inventory
from zbroker.core.log.storage import ReadFailed, without_bad_blocks
from zbroker.core.metadata.rollback_protection import next_token
from zbroker.errors import DataFolderError, ZBrokerError
from zbroker.node.disk import data_folder_info
from zbroker.node.disk.data_folder_info import FORMAT, IDENTITY, LOCK, PACKS_FORMAT, PARTIAL, Identity
from zbroker.node.disk.disk_reserve import PACKS_NAME, PACKS_SIZE, DiskReserve
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.migration import folder as migration
from zbroker.shared.placement.machines import SEVERAL_NODES
from zbroker.version import __version__

RANDOM_BITS = 31
"""The random bits of an incarnation; the bits above them are the time of the start."""
START_MAX = 2**32 - 2**24
"""The latest start time that is taken from the clock. If the clock was once far ahead, later starts still find larger
numbers above this one."""


def _ignore(*_: object, **__: object) -> None:
    pass


class DataFolder:
    """An open, locked data folder.

    Attributes:
        path: the folder.
        disk_id: 32 random hexadecimal digits, chosen when the folder was created.
        start: the time of this start in seconds since the epoch; always later than earlier starts on this disk.
        clean_shutdown_token: the disk token at the last clean shutdown; 0 if the last shutdown was not clean.
        reserve: disk space for everything but new records.
        pack_reserve: disk space for the segment that is being packed.
    """

    def __init__(self, path: Path, node: str, report: ReportEvent = _ignore, *, is_exposed: bool = False) -> None:
        """Creates the folder if it is missing, locks it, and reads or creates its identity.

        Args:
            report: is called with a migration's progress.
            is_exposed: see `Identity.open`.

        Raises:
            DataFolderError: another node uses the folder, it belongs to another node or a newer version, or it cannot
                be written; the sentence says what to do.
        """
        self.path = path
        self.reserve = DiskReserve(path)
        self.pack_reserve = DiskReserve(path, PACKS_SIZE, PACKS_NAME)
        self._format_lock = threading.Lock()
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            data_folder_info.read_identity(path, node)  # first, so that a foreign folder gets no lock file
            make_private(path)
            self._lock = system.open_file(path / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
        except OSError as error:
            raise DataFolderError(
                f"the data folder {path} cannot be used: {error.strerror}; name another with `data:`"
            ) from None
        try:
            self._take_lock()
            self._random = SystemRandom().getrandbits(RANDOM_BITS)
            last = self._load_identity(node, report)
            self.disk_id, self.clean_shutdown_token = last.disk_id, int(last.clean)
            self.start = max(last.start + 1, min(int(time.time()), START_MAX))
            self._identity = Identity(last.format, node, last.disk_id, __version__, self.start, open=is_exposed)
            self._write_identity(self._identity)  # before another node can learn of this start
            self.reserve.fill()
            self._folder_stat = os.stat(path)
        except BaseException:
            os.close(self._lock)
            raise

    def fill_spares(self, producers: Sequence[int] = ()) -> None:
        """Makes the spare files that are missing, unless the disk lacks room even for the reserve."""
        if self.reserve.missing:
            self.reserve.fill()
        if not self.reserve.missing:
            logs = RealFiles(self.path).list(inventory.FOLDER)
            self.reserve.spares.fill(len(logs), producers)

    def fill_pack_reserve(self) -> None:
        """Fills the reserve for packing, if this node has ever had a segment to pack."""
        if self._identity.format >= PACKS_FORMAT:
            self.pack_reserve.fill()

    def exists(self) -> bool:
        """Whether the folder is still at its path. Somebody may remove or move it while the node runs."""
        try:
            same = os.path.samestat(self._folder_stat, os.stat(self.path))
        except FileNotFoundError:
            return False
        return same and (self.path / IDENTITY).exists()

    def close(self) -> None:
        """Removes the lock, so that this or another process can open the folder again."""
        with contextlib.suppress(FileNotFoundError):
            (self.path / LOCK).unlink()
        os.close(self._lock)

    def _take_lock(self) -> None:
        try:
            lock_file(self._lock)
        except BlockingIOError:
            owner = system.pread(self._lock, 20, 0).decode(errors="replace").strip() or "unknown"
            raise DataFolderError(
                f"the data folder {self.path} is in use by another node (process {owner}); stop that node, or name "
                f"another folder with `data:`. {SEVERAL_NODES}"
            ) from None
        if not self._owns_lock():
            raise DataFolderError(
                f"the data folder {self.path} was just released by another node; start this node again"
            )
        os.ftruncate(self._lock, 0)
        with contextlib.suppress(OSError):  # the number only improves a message, and the disk may be full
            system.pwrite(self._lock, f"{os.getpid()}\n".encode(), 0)

    def _owns_lock(self) -> bool:
        """Whether the locked file is still in the folder. Its last owner may just have removed it."""
        try:
            return os.path.samestat(os.fstat(self._lock), os.stat(self.path / LOCK))
        except FileNotFoundError:
            return False

    @property
    def incarnation(self) -> int:
        """The number of this start: larger than those of earlier starts on this disk, and unique.

        It consists of the time and random bits. So it is unique even if `node.json` was restored from a copy, or if two
        nodes run on copies of the same folder.
        """
        return (self.start << RANDOM_BITS) + self._random

    def _load_identity(self, node: str, report: ReportEvent) -> Identity:
        """The folder's identity as of its last start. A folder of the first release is migrated first."""
        known = data_folder_info.read_identity(self.path, node)
        if known is None:
            self._flush_parents()
            return Identity(FORMAT, node, os.urandom(16).hex())
        files = RealFiles(self.path)
        try:
            if not known.migrating and data_folder_info.is_of_first_release(self.path, known):
                known = self._stage_migration(files, known, report)
            if known.migrating:
                migration.swap(files)
                report("migrated")
        except (OSError, ReadFailed) as error:
            raise DataFolderError(
                f"the data folder {self.path} is of the first release, and migrating it failed ({error}); no record "
                "is lost: remove the cause, and start the node again"
            ) from None
        finally:
            files.close()
        return known

    def _stage_migration(self, files: RealFiles, old: Identity, report: ReportEvent) -> Identity:
        """Writes the new files, and then the identity with which they count."""
        token = next_token((), SystemRandom().getrandbits(32)) if old.clean is True else 0
        migration.discard(files)
        migration.check_room(files, self.path)
        try:
            migration.stage(without_bad_blocks(files), report, clean_shutdown_token=token)
        except (OSError, ReadFailed, ZBrokerError):
            migration.discard(files)
            raise
        new = Identity(FORMAT, old.node, old.disk_id, __version__, clean=token, migrating=True, open=True)
        self._write_identity(new)
        return new

    def _flush_parents(self) -> None:
        """Flushes all parent folders, because some of them may be new too.

        Without this, a power failure could remove the data folder's name, although everything in it was flushed.
        """
        folder = self.path.resolve()
        while not os.path.ismount(folder):
            folder = folder.parent
            try:
                flush_folder(folder)
            except PermissionError:
                continue  # this user can hardly have created a folder that it may not read
            except OSError as error:
                raise DataFolderError(
                    f"the data folder {self.path} cannot be used: flushing {folder} failed ({error.strerror}); "
                    "name another with `data:`"
                ) from None

    def raise_format(self, number: int) -> None:
        """Gives the folder at least this format. Thread-safe.

        Raises:
            OSError: `node.json` cannot be written.
        """
        with self._format_lock:
            if self._identity.format < number:
                identity = msgspec.structs.replace(self._identity, format=number)
                self._replace_identity(identity)
                self._identity = identity

    def record_clean_shutdown(self, token: int) -> None:
        """Notes that everything written is on disk. The next start relies on it if the disk still has this token."""
        self._write_identity(msgspec.structs.replace(self._identity, clean=token))

    def _write_identity(self, identity: Identity) -> None:
        """Replaces `node.json` atomically."""
        file = self.path / IDENTITY
        try:
            self._replace_identity(identity)
        except OSError as error:
            raise DataFolderError(
                f"{file} cannot be written: {error.strerror}; a node notes there that it starts"
            ) from None

    def _replace_identity(self, identity: Identity) -> None:
        data = msgspec.json.format(msgspec.json.encode(identity)) + b"\n"
        with contextlib.closing(RealFiles(self.path, reserve=self.reserve)) as files:
            files.write(PARTIAL, 0, [data])
            files.truncate(PARTIAL, len(data))
            with (self.path / PARTIAL).open("r+b") as file:
                flush(file.fileno())
            files.rename(PARTIAL, IDENTITY)
        flush_folder(self.path)
