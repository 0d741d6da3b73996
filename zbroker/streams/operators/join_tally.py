"""Counts a join's records without a match, so that a worker can warn about a join that never matches.

If the two sides spell their keys differently, such as `17` and `"user-17"`, a join finds nothing and raises no error.
The tally has what a warning needs: how many left records have found no match, and a sample key of each side. It is
committed with the task's progress. After the join's first match, there is nothing to warn about.
"""

from __future__ import annotations

import msgspec

from zbroker.streams.events import NO_TIME

MANY = 100
"""So many left records without any match are worth a warning."""
KEY_BYTES_MAX = 80
"""A sample key is cut to this length, since it is only for a message and is stored with each commit."""


class JoinTally(msgspec.Struct, array_like=True):
    """One join in one task, as a part of the task's `Progress`.

    Attributes:
        has_matched: whether the join has ever found a match. Nothing is counted from then on.
        unmatched: how many left records it has had, until they are `MANY`.
        final_at: the watermark from which none of these records can get a match any more.
        left_key: the beginning of a left record's key.
        right_key: the same of a right record; None while there has been none.
        needs_right: whether it is a fault if the right side is empty, as it is for an inner join with a table.
    """

    has_matched: bool = False
    unmatched: int = 0
    final_at: int = NO_TIME
    left_key: bytes = b""
    right_key: bytes | None = None
    needs_right: bool = False

    def on_left(self, key: bytes, count: int = 1, final_at: int = NO_TIME) -> None:
        """Counts left records that have no match so far. `key` is that of one of them."""
        if not self.has_matched and self.unmatched < MANY:
            self.unmatched += count
            self.final_at = max(self.final_at, final_at)
            self.left_key = key[:KEY_BYTES_MAX]

    def on_right(self, key: bytes, watermark: int) -> None:
        """Keeps the key of the first right record as a sample.

        If all left records so far were final by then, the count begins again. They had nothing to match, so they do not
        show that the keys differ.
        """
        if self.right_key is None:
            self.right_key = key[:KEY_BYTES_MAX]
            if watermark >= self.final_at:
                self.unmatched = 0
