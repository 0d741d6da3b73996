"""Decides whether a partition's writer pauses between two batches.

During a pause, further records can arrive and share the next batch and its flush. But often only one record is on its
way: the answer to a command, or the next value of a device that waits for each acknowledgement. A pause then only adds
latency.

The writer cannot tell these cases apart without pausing, so it begins with a *trial*. Once `TRIAL_PAUSES` pauses have
each held back a single record, it omits pauses, though at most `OMITTED_IN_A_ROW_MAX` in a row. A new trial begins with
any batch of several records, and after `OMITTED_MAX` omitted pauses.
"""

from __future__ import annotations

from math import inf

PAUSE_S = 0.01
"""From one batch to the next, unless that one is full or urgent. Fewer batches cost less CPU time and disk wear."""
TRIAL_PAUSES = 32
"""So many pauses must each hold back a single record before a pause is left out."""
OMITTED_MAX = 320
"""So many pauses are left out between two trials."""
OMITTED_IN_A_ROW_MAX = 8
"""A longer series of records may come from a device that does not wait, and whose records can share batches."""


class Pauses:
    """What the pauses of one partition have saved lately."""

    def __init__(self) -> None:
        self.end = -inf
        """When the pause after the latest batch ends."""
        self._useless = 0
        self._omitted = 0
        self._omitted_in_a_row = 0

    @property
    def may_omit(self) -> bool:
        """Whether the next record is written at once, if it finds the writer idle."""
        return self._useless >= TRIAL_PAUSES and self._omitted_in_a_row < OMITTED_IN_A_ROW_MAX

    def on_batch(self, now: float, count: int, *, was_held: bool) -> None:
        """Notes that a batch of `count` records begins. `was_held` says whether it has waited for a whole pause."""
        if count > 1 or self._omitted >= OMITTED_MAX:
            self._useless = self._omitted = 0
        elif was_held:
            self._useless += 1
        elif now >= self.end:
            self._omitted_in_a_row = 0
        elif self.may_omit:
            self._omitted += 1
            self._omitted_in_a_row += 1
        self.end = now + PAUSE_S
