"""The file `lost-offsets`: the offsets whose records a log is known to have lost.

A follower skips the offsets that its leader has lost. They are then before the log's start, where they look deleted.
Only this file tells the difference, so it is saved before the log is begun anew. A leader learns of a lost end from a
reader that had read it, and saves the file with its next checkpoint. Releases up to 0.6.0 ignore the file.
"""

from __future__ import annotations

import msgspec

from zbroker.log import durable_file, file_names
from zbroker.log.storage import Files

MAGIC = b"ZBLO"
LOSS_SHOWN_MS = 24 * 3_600_000
"""How long `records_lost` lasts. Nothing is left to repair, so only time can end it."""


class LostOffsets(msgspec.Struct, array_like=True, frozen=True):
    """The offsets from `first` to below `behind`, and the cluster's run time (ms) at which their loss was found.

    Attributes:
        is_reused: new records get these offsets again.
    """

    first: int
    behind: int
    found_at: int
    is_reused: bool = False


def with_lost_end(known: LostOffsets | None, first: int, behind: int, run_time: int) -> LostOffsets:
    """Returns the offsets that span a newly proved loss and the other losses of the last day.

    >>> with_lost_end(LostOffsets(2, 5, 0, is_reused=True), 8, 9, 1000)
    LostOffsets(first=2, behind=9, found_at=1000, is_reused=True)
    """
    if known is None or not known.is_reused or run_time - known.found_at >= LOSS_SHOWN_MS:
        return LostOffsets(first, behind, run_time, is_reused=True)
    if known.first <= first and behind <= known.behind:
        return known
    return LostOffsets(min(first, known.first), max(behind, known.behind), run_time, is_reused=True)


_decode = msgspec.msgpack.Decoder(LostOffsets).decode


def save(files: Files, folder: str, lost: LostOffsets) -> None:
    """Saves the file in a log's folder. Raises the errors of `durable_file.save_or_refuse`."""
    data = durable_file.encode(MAGIC, msgspec.msgpack.encode(lost))
    durable_file.save_or_refuse(files, folder, file_names.LOST_OFFSETS, data)


def load(files: Files, folder: str) -> LostOffsets | None:
    """Returns the content of the file in a log's folder, or None if the file is missing or damaged."""
    return durable_file.load_as(files, f"{folder}/{file_names.LOST_OFFSETS}", MAGIC, _decode)
