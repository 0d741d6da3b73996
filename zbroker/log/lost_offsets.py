"""The file `lost-offsets`: the offsets that a log has skipped because its leader had lost them.

These offsets are before the log's start, where they look deleted. Only this file tells the difference, so it is saved
before the log is begun anew. Releases up to 0.6.0 ignore it.
"""

from __future__ import annotations

import msgspec

from zbroker.log import durable_file, file_names
from zbroker.log.storage import Files

MAGIC = b"ZBLO"


class LostOffsets(msgspec.Struct, array_like=True, frozen=True):
    """The offsets from `first` to below `behind`, and the cluster's run time (ms) at which their loss was found."""

    first: int
    behind: int
    found_at: int


_decode = msgspec.msgpack.Decoder(LostOffsets).decode


def save(files: Files, folder: str, lost: LostOffsets) -> None:
    """Saves the file in a log's folder. Raises the errors of `durable_file.save_or_refuse`."""
    data = durable_file.encode(MAGIC, msgspec.msgpack.encode(lost))
    durable_file.save_or_refuse(files, folder, file_names.LOST_OFFSETS, data)


def load(files: Files, folder: str) -> LostOffsets | None:
    """Returns the content of the file in a log's folder, or None if the file is missing or damaged."""
    return durable_file.load_as(files, f"{folder}/{file_names.LOST_OFFSETS}", MAGIC, _decode)
