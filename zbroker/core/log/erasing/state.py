"""What erasures leave in a log's folder: the file `erased`, and the marker `erasing`.

`erased` names the last erasure that the log has finished. Without it, or if it is damaged, the log filters its reads
and searches its segments again. So whatever may bring old records back removes it first.

A rewritten segment replaces the old one by a single renaming, and the checkpoint follows later. A power cut may keep
either without the other, and a segment of another size than the checkpoint says would look damaged. So the empty file
`erasing` is created first. While it exists, recovery accepts a sealed segment of any size that has intact batches up to
its end offset.
"""

from __future__ import annotations

import msgspec

from zbroker.core.log import durable_file, file_names, os_errors
from zbroker.core.log.files import Files

MAGIC = b"ZBER"


class Erased(msgspec.Struct, array_like=True, frozen=True):
    """The body of `erased`.

    Attributes:
        id: the last erasure that the log has finished, with all before it.
        below: the highest end of these erasures. Records that are copied below it may be erased ones.
        reached: the log had all of their records once it ended here. After an unclean election, this is below `below`.
    """

    id: str = ""
    below: int = 0
    reached: int = 0


_decode = msgspec.msgpack.Decoder(Erased).decode


def load(files: Files, folder: str) -> Erased:
    """Returns what a log has finished; nothing if the file is missing or damaged."""
    return durable_file.load_as(files, f"{folder}/{file_names.ERASED}", MAGIC, _decode) or Erased()


def save(files: Files, folder: str, erased: Erased) -> None:
    """Saves `erased`, and removes the marker. Raises as `durable_file.save_or_refuse` does."""
    durable_file.remove(files, f"{folder}/{file_names.ERASING}")
    body = msgspec.msgpack.encode(erased)
    durable_file.save_or_refuse(files, folder, file_names.ERASED, durable_file.encode(MAGIC, body))


def forget(files: Files, folder: str, offset: int = -1) -> None:
    """Removes `erased`, unless the records from an offset on are all later than its erasures."""
    path = f"{folder}/{file_names.ERASED}"
    with os_errors.raising_limits(path):
        if files.size(path) >= 0 and not 0 < load(files, folder).below <= offset:
            durable_file.remove(files, path)
            durable_file.flush_folder(files, folder)


def mark_erasing(files: Files, folder: str) -> None:
    """Creates the marker. The caller flushes the folder before it replaces a segment."""
    files.write(f"{folder}/{file_names.ERASING}", 0, [])
