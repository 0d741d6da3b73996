"""Decides which errors of a fetch mean a gap in a log, which offsets the gap has, and how it is described.

A *gap* is a range of offsets that a reader has to skip to go on: the records were deleted before it got there, or are
damaged or malformed. Consumers, bridges, backups and other readers share this module, so they skip the same offsets and
report them in the same words. Each reader only chooses whether to stop at a gap.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from zbroker.errors import DataDamaged, InvalidRecord, OffsetOutOfRange, ZBrokerError

VOID = 0
"""The `removed_until` of a partition that `--afresh` has emptied. Its records are computed again, so none is lost."""


class LogGap(NamedTuple):
    """Offsets whose records can never be read. Reading can go on at `offsets.stop`."""

    reason: Literal["deleted", "damaged"]
    offsets: range
    is_loss: bool = True
    """False if all records are `VOID`. A reader then passes over the gap without a report."""

    def describe(self, place: str = "") -> str:
        """Returns the beginning of a message, to which a reader adds the consequence.

        >>> LogGap("deleted", range(3, 5)).describe("readings/0")
        'offsets 3 to 4 of readings/0 were deleted'
        """
        offsets = f"offsets {self.offsets.start} to {self.offsets.stop - 1}"
        subject = f"{offsets} of {place}" if place else offsets
        return f"{subject} were deleted" if self.reason == "deleted" else f"{subject} cannot be read"


def is_void(error: ZBrokerError) -> bool:
    """Returns whether an error's gap has only `VOID` records, so that a reader passes over it without a report."""
    return isinstance(error, OffsetOutOfRange) and bool(error.details.get("void"))


def find_gap(error: ZBrokerError, position: int) -> LogGap | None:
    """Returns the gap that begins at a reader's next offset; None for other errors, as when the log ends earlier."""
    if isinstance(error, OffsetOutOfRange):
        deleted = range(position, error.details.get("start", 0))
        return LogGap("deleted", deleted, not is_void(error)) if deleted else None
    damaged = unreadable_offsets(error, position)
    return None if damaged is None else LogGap("damaged", damaged)


def unreadable_offsets(error: ZBrokerError, position: int | None = None) -> range | None:
    """Returns the offsets that a reader has to skip to get past damaged or malformed records, else None.

    A disk that fails to read may recover, and a newer version may know a batch's attributes. Such errors give None.

    Args:
        position: the reader's next offset, which may lie within the unreadable records.
    """
    if not isinstance(error, DataDamaged | InvalidRecord):
        return None
    first = error.details.get("first") if position is None else position
    following = error.details.get("next")
    if first is None or following is None:
        return None
    return range(first, following) or None


def describe_unreadable(topic: str, partition: int, offsets: range) -> str:
    """Returns the beginning of a message about unreadable records."""
    return LogGap("damaged", offsets).describe(f"{topic}/{partition}")
