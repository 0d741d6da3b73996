"""Stores in the file `lost-offsets` which records a log is known to have lost, for the finding `records_lost`.

Some losses leave no trace in the segments:

- The leader has lost the beginning of its log, and a follower begins anew behind these offsets. They are then before
  the log's start, where they look deleted. Only this file tells the difference, so it is saved before the log is begun
  anew.
- The log has lost its end, and new records get the same offsets (`is_reused`). The leader learns of that from a reader
  that had read further, and saves the file with its next checkpoint.
- An open transaction is aborted because its outcome is lost. The leader records its first offset in the same way.
"""

from __future__ import annotations

import msgspec

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files

MAGIC = b"ZBLO"
LOSS_SHOWN_MS = 24 * 3_600_000
"""How long `records_lost` lasts. Nothing is left to repair, so only time can end it."""
EARLIER_MAX = 8
"""The most earlier losses that are kept beside the newest."""


class LostOffsets(msgspec.Struct, array_like=True, frozen=True):
    """The offsets from `first` to below `behind`, and the cluster's run time (ms) at which their loss was found.

    Attributes:
        is_reused: new records get these offsets again.
        earlier: the log's other losses that were still reported when this loss was found.
    """

    first: int
    behind: int
    found_at: int
    is_reused: bool = False
    earlier: tuple[LostOffsets, ...] = ()

    def unpack(self) -> list[LostOffsets]:
        """Returns the earlier losses and this loss, each by itself."""
        return [*self.earlier, msgspec.structs.replace(self, earlier=())]


def recent_losses(known: LostOffsets | None, run_time: int) -> list[LostOffsets]:
    """Returns the losses that are still reported, the oldest first."""
    losses = known.unpack() if known else []
    return [loss for loss in losses if run_time - loss.found_at < LOSS_SHOWN_MS]


def with_loss(known: LostOffsets | None, new: LostOffsets) -> LostOffsets:
    """Returns a log's losses with a new loss. Lost ends become one range, since each reader proves another part.

    >>> with_loss(LostOffsets(2, 5, 0, is_reused=True), LostOffsets(8, 9, 1000, is_reused=True))
    LostOffsets(first=2, behind=9, found_at=1000, is_reused=True, earlier=())
    """
    first, behind = new.first, new.behind
    others = []
    for loss in recent_losses(known, new.found_at):
        if known and loss.is_reused == new.is_reused and loss.first <= first and behind <= loss.behind:
            return known
        if loss.is_reused and new.is_reused:
            first = min(first, loss.first)
            behind = max(behind, loss.behind)
        else:
            others.append(loss)
    return LostOffsets(first, behind, new.found_at, new.is_reused, tuple(others[:EARLIER_MAX]))


_decode = msgspec.msgpack.Decoder(LostOffsets).decode


def save(files: Files, folder: str, lost: LostOffsets) -> None:
    """Saves the file in a log's folder. Raises the errors of `durable_file.save_or_refuse`."""
    data = durable_file.encode(MAGIC, msgspec.msgpack.encode(lost))
    durable_file.save_or_refuse(files, folder, file_names.LOST_OFFSETS, data)


def load(files: Files, folder: str) -> LostOffsets | None:
    """Returns the content of the file in a log's folder, or None if the file is missing or damaged."""
    return durable_file.load_as(files, f"{folder}/{file_names.LOST_OFFSETS}", MAGIC, _decode)
