"""Provides the POSIX calls for a node's files on each operating system.

Several threads read and write one file at given positions, and a file may be renamed or removed while it is open. Linux
and macOS allow that directly. For Windows, this module imitates it.
"""

from __future__ import annotations

import ctypes
import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

HAS_SYNCFS = sys.platform == "linux"
"""Whether a whole file system can be flushed by one call."""
HAS_DRIVE_LETTERS = sys.platform == "win32"

_Buffer = bytes | bytearray | memoryview
_KEEP_SIZE = 1
"""Linux's FALLOC_FL_KEEP_SIZE."""

if sys.platform == "win32":
    import msvcrt
    from ctypes.wintypes import DWORD, HANDLE, LPCWSTR, LPVOID

    IOV_MAX = 1024
    IN_USE_MAX_S = 5.0
    """How long a name's change waits for another thread or program, such as a virus scanner, to close a file."""
    IN_USE_PAUSE_S = 0.01

    _GENERIC_READ, _GENERIC_WRITE = 0x8000_0000, 0x4000_0000
    _SHARE_READ_WRITE_DELETE = 7
    _OPEN_EXISTING, _OPEN_ALWAYS = 3, 4
    _BACKUP_SEMANTICS = 0x0200_0000
    """Without this flag, a folder cannot be opened."""
    _DIR_NOT_EMPTY = 145

    # Before Python 3.13, `_winapi.CreateFile` garbles names that are not ASCII.
    _create_file = ctypes.WinDLL("kernel32", use_last_error=True).CreateFileW
    _create_file.argtypes = (LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
    _create_file.restype = HANDLE
    _seeking = threading.Lock()

    def open_file(path: str | Path, flags: int, _mode: int = 0o777) -> int:
        """Works like `os.open` elsewhere: the file is binary, it can be removed while open, and it may be a folder."""
        access = _GENERIC_READ | (_GENERIC_WRITE if flags & os.O_RDWR else 0)
        creation = _OPEN_ALWAYS if flags & os.O_CREAT else _OPEN_EXISTING
        name = os.fspath(path)
        handle = _create_file(name, access, _SHARE_READ_WRITE_DELETE, None, creation, _BACKUP_SEMANTICS, None)
        if handle == HANDLE(-1).value:
            code = ctypes.get_last_error()
            raise OSError(0, ctypes.FormatError(code).rstrip("."), name, code)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def pread(descriptor: int, length: int, position: int) -> bytes:
        """Works like `os.pread`."""
        with _seeking:
            os.lseek(descriptor, position, os.SEEK_SET)
            return os.read(descriptor, length)

    def pwrite(descriptor: int, data: _Buffer, position: int) -> int:
        """Works like `os.pwrite`."""
        with _seeking:
            os.lseek(descriptor, position, os.SEEK_SET)
            return os.write(descriptor, data)

    def rename(old: str, new: str) -> None:
        """Works like `os.rename` elsewhere: it replaces a file, or an empty folder."""
        if os.path.isdir(new) and os.path.isdir(old):
            os.rmdir(new)
        os.replace(old, new)

    def change_names(change: Callable[[], None], close_files: Callable[[], None]) -> None:
        """Renames or removes by `change`. Windows neither replaces an open file, nor renames a folder that has one."""
        deadline = time.monotonic() + IN_USE_MAX_S
        while True:
            close_files()
            try:
                change()
            except OSError as error:
                is_in_use = isinstance(error, PermissionError) or error.winerror == _DIR_NOT_EMPTY
                if not is_in_use or time.monotonic() > deadline:
                    raise
                time.sleep(IN_USE_PAUSE_S)
            else:
                return

    def allocated_bytes(_status: os.stat_result) -> int:
        """Returns how much a file can hold without a new block; 0 if the system does not say."""
        return 0

    def is_readable_by_all(_path: Path) -> bool:
        """Returns whether every user is known to be able to read a file. A file's mode does not tell that here."""
        return False

else:
    IOV_MAX = min(os.sysconf("SC_IOV_MAX"), 1024)
    """The most buffers of one `pwritev`."""

    open_file, pread, pwrite, rename = os.open, os.pread, os.pwrite, os.rename

    def change_names(change: Callable[[], None], _close_files: Callable[[], None]) -> None:
        """Renames or removes by `change`. Open files are not in the way here."""
        change()

    def allocated_bytes(status: os.stat_result) -> int:
        """Returns how much a file can hold without a new block; 0 if the system does not say."""
        return status.st_blocks * 512

    def is_readable_by_all(path: Path) -> bool:
        """Returns whether every user is known to be able to read a file."""
        return bool(path.stat().st_mode & stat.S_IROTH)


def _write_joined(descriptor: int, buffers: Sequence[_Buffer], position: int) -> int:
    return pwrite(descriptor, b"".join(buffers), position)


pwritev: Callable[[int, Sequence[_Buffer], int], int] = getattr(os, "pwritev", _write_joined)
"""Works like `os.pwritev`, which Windows lacks, and macOS before version 11."""


def create_allocated(path: Path, capacity: int) -> None:
    """Creates an empty file with blocks for so many bytes. Only Linux can; elsewhere no file is created."""
    if sys.platform != "linux":
        return
    libc = ctypes.CDLL(None, use_errno=True)
    fallocate = getattr(libc, "fallocate64", None) or libc.fallocate
    with path.open("xb") as file:
        has_failed = fallocate(file.fileno(), _KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(capacity))
    if has_failed:
        code = ctypes.get_errno()
        path.unlink()
        raise OSError(code, os.strerror(code))
