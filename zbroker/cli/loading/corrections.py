"""Checks that each row of a correction lies within the keys and the period that were erased for it. Pure.

To correct stored rows, a user runs `zbroker topic erase --once NAME`, and then loads the right rows with `zbroker
produce --once NAME`. Such a load is a *correction*. If one of its rows lies outside the erasure, the wrong version of
that row may still be in the topic, and both would count. So the load refuses that row.

For example, the erasure covers 2 March, and the file also has a row of 3 March. `first_outside` returns that row.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from zbroker.cli.formatting import format_timestamp
from zbroker.formats.rows import shown
from zbroker.protocol import messages
from zbroker.protocol.erasures import Rule, once_digest


class ErasedSelection:
    """The keys and the period of a correction's erasure."""

    def __init__(self, topic: messages.Topic, erasure: messages.Erasure) -> None:
        self._erasure = erasure
        self._rule = Rule(erasure, 0)
        self._has_own_times = topic.settings.get("timestamp") != "append"

    def first_outside(
        self, keys: Sequence[bytes | None] | None, times: Sequence[int] | None, first: int = 0
    ) -> tuple[int, str] | None:
        """Returns the index of the first row from `first` on that the erasure does not select, and why."""
        rule = self._rule
        for at, key in enumerate([None] if keys is None else keys[first:], first):
            if not rule.has_key(key):
                return at, f"{describe_key(key)}, which is not among the erased keys"
        if not self._has_own_times:
            return None
        for at, moment in enumerate(times[first:] if times else [time.time_ns() // 1_000_000], first):
            if not rule.since <= moment < rule.until:
                limits = ("from", self._erasure.since), ("until", self._erasure.until)
                period = " ".join(f"{word} {format_timestamp(limit)}" for word, limit in limits if limit is not None)
                found = f"the time {format_timestamp(moment)}" if times else "no time of its own"
                return at, f"{found}, but the erased period is {period}"
        return None


def find_selection(topic: messages.Topic, name: str) -> ErasedSelection | None:
    """Returns what the topic's erasure with a name selects, if there is such an erasure."""
    digest = once_digest(name)
    return next((ErasedSelection(topic, erasure) for erasure in topic.erasures if erasure.once == digest), None)


def describe_key(key: bytes | None) -> str:
    """Returns what follows "the row has"."""
    return "no key" if key is None else f"the key {shown(key.decode(errors='backslashreplace'))}"
