"""Small files that are replaced as a whole: the epoch table, the checkpoint, indexes, producer snapshots.

Each has a body in an envelope of magic, version, length and CRC. After a crash either the old file is there or the new
one, never a half. A flush that fails leaves a marker, `fsync-failed`, which tells the next start not to trust the page
cache.

Layout, little-endian: 4 B magic, u16 version, u16 zero, u32 length of the body, u32 CRC-32C of the 12 bytes before
it and the body; then the body.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable
from typing import TypeVar

import msgspec

from zbroker.core.log import file_names, os_errors
from zbroker.core.log.files import Files
from zbroker.errors import StorageFailed, UnsupportedVersion
from zbroker.protocol.batch import crc32c

VERSION = 1
"""The version of these files. Batches have a version of their own."""

_HEAD = struct.Struct("<4sHHI")
_CRC = struct.Struct("<I")
_BODY_AT = _HEAD.size + _CRC.size

_Body = TypeVar("_Body")


def encode(magic: bytes, body: bytes, version: int = VERSION) -> bytes:
    """The bytes of a file with this body."""
    head = _HEAD.pack(magic, version, 0, len(body))
    return head + _CRC.pack(crc32c(body, crc32c(head))) + body


def decode(magic: bytes, data: bytes, path: str) -> bytes | None:
    """The body in a file's bytes, None where they are damaged.

    Raises:
        UnsupportedVersion: a newer version of zbroker wrote the file.
    """
    if len(data) < _BODY_AT:
        return None
    head = data[: _HEAD.size]
    found, version, _, length = _HEAD.unpack(head)
    body = data[_BODY_AT:]
    (crc,) = _CRC.unpack_from(data, _HEAD.size)
    if found != magic or length != len(body) or crc32c(body, crc32c(head)) != crc:
        return None
    if version > VERSION:
        raise UnsupportedVersion(
            f"{path} has format version {version}, and this zbroker knows up to {VERSION}; "
            f"start the newer version that wrote it",
            version=version, known=VERSION,
        )  # fmt: skip
    return body


def load(files: Files, path: str, magic: bytes) -> bytes | None:
    """The body of a file, None where it is missing, unreadable or damaged.

    Raises:
        LimitReached: the operating system refused to open it, for want of file descriptors, for example.
        UnsupportedVersion: a newer version of zbroker wrote it.
    """
    size = files.size(path)
    if size < 0:
        return None
    try:
        data = files.read(path, 0, size)
    except OSError as error:
        if os_errors.is_limit(error):
            raise os_errors.limit_error(path, error) from error
        return None
    return decode(magic, data, path)


def load_as(files: Files, path: str, magic: bytes, decode_body: Callable[[bytes], _Body]) -> _Body | None:
    """The decoded body of a file, None where it is missing, unreadable or damaged.

    Raises:
        LimitReached: as in `load`.
        UnsupportedVersion: as in `load`, or the body is intact and not understood. It must not be written anew then.
    """
    body = load(files, path, magic)
    if body is None:
        return None
    try:
        return decode_body(body)
    except msgspec.MsgspecError as error:
        raise not_understood(path, error) from None


def not_understood(path: str, error: Exception) -> UnsupportedVersion:
    """The error for a file that is not damaged, and cannot be decoded."""
    return UnsupportedVersion(
        f"{path} has something that this version does not understand ({error}); start the version that wrote it, "
        "or a newer one"
    )


def save(files: Files, folder: str, name: str, data: bytes, *, durable: bool = True) -> None:
    """Replaces a file so that a crash leaves the old one or the new one.

    Args:
        durable: False for a file that can be rebuilt: it is not flushed, and a crash may damage it.

    Raises:
        OSError: the old file is in place; the disk is full, for example.
        StorageFailed: a flush failed.
    """
    path = f"{folder}/{name}"
    temporary = path + file_names.TEMPORARY
    if not durable:
        # An old temporary file, left by a crash, must not come back after the next one as if it were new.
        remove(files, temporary)
    try:
        files.write(temporary, 0, [data])
        files.truncate(temporary, len(data))
    except OSError:
        with contextlib.suppress(OSError):
            files.remove(temporary)
        raise
    if durable:
        flush(files, folder, temporary)
    files.rename(temporary, path)
    if durable:
        flush_folder(files, folder)


def save_or_refuse(files: Files, folder: str, name: str, data: bytes) -> None:
    """Saves a file as `save` does, with other errors.

    Raises:
        DiskFull, LimitReached: the old file is in place, and another try may succeed.
        StorageFailed: nobody knows what is on disk.
    """
    try:
        save(files, folder, name, data)
    except OSError as error:
        if os_errors.is_limit(error):
            raise os_errors.limit_error(folder, error) from error
        raise mark_flush_failure(files, folder, f"saving {folder}/{name}", error) from error


def save_if_room(files: Files, folder: str, name: str, data: bytes) -> bool:
    """Saves a file as `save` does. Returns False where a full disk, or another limit, left the old one in place."""
    try:
        save(files, folder, name, data)
    except OSError as error:
        if not os_errors.is_limit(error):
            raise
        return False
    return True


def remove(files: Files, path: str) -> None:
    """Removes a file that may be gone already."""
    with contextlib.suppress(FileNotFoundError):
        files.remove(path)


def remove_replaced(files: Files, path: str) -> None:
    """Removes a file for good, after the name of the flushed file that replaces it is on disk in the same folder."""
    folder = file_names.parent(path)
    flush_folder(files, folder)
    remove(files, path)
    flush_folder(files, folder)


def remove_caches(files: Files, folder: str, base: int) -> None:
    """Removes the index and the time map of the segment with a base offset."""
    for suffix in file_names.CACHES:
        remove(files, file_names.path(folder, base, suffix))


def flush(files: Files, folder: str, path: str) -> None:
    """Flushes a file. A failure is final (`StorageFailed`): a second fsync could succeed without writing anything."""
    try:
        files.flush(path)
    except OSError as error:
        raise mark_flush_failure(files, folder, f"flushing {path}", error) from error


def flush_or_refuse(files: Files, folder: str, path: str, *, missing_ok: bool = False) -> None:
    """Flushes a file, in a request that has not changed anything yet.

    Raises:
        DiskFull, LimitReached: the file could not even be opened, and another try may succeed.
        StorageFailed: the flush failed.
    """
    try:
        files.flush(path)
    except OSError as error:
        if missing_ok and isinstance(error, FileNotFoundError):
            return
        if os_errors.may_be_partial(error):
            raise mark_flush_failure(files, folder, f"flushing {path}", error) from error
        raise os_errors.limit_error(path, error) from error


def flush_folder(files: Files, folder: str) -> None:
    """Flushes the names in a partition's folder. A failure is final, too."""
    try:
        files.flush_folder(folder)
    except OSError as error:
        raise mark_flush_failure(files, folder, f"flushing the folder {folder}", error) from error


def mark_flush_failure(files: Files, folder: str, what: str, error: OSError) -> StorageFailed:
    """Leaves the marker `fsync-failed`, if possible, and returns the error to raise."""
    marker = f"{folder}/{file_names.FSYNC_FAILED}"
    with contextlib.suppress(OSError):
        files.write(marker, 0, [f"{what}: {error}\n".encode()])
        files.flush(marker)
        files.flush_folder(folder)
    return StorageFailed(
        f"{what} failed ({os_errors.describe_failure(error)}); the disk may have lost writes, and the next start "
        "rewrites what it cannot trust"
    )
