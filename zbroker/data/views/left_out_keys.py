"""Tells which keys have begun to send values that a view's SQL leaves out, for the finding `view_failing`. Pure.

Only the beginning is news. On a topic that many kinds of devices share, some keys always send text in a field that
others use for numbers, and a warning about each such value would never end.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from zbroker.data.views.late_records import KEYS_SHOWN

SHOWN_MS = 3_600_000
KEYS_MAX = 10_000
"""So many keys are remembered. A forgotten key counts as new again."""


class LeftOutKeys:
    """The keys of one view. Times are in ms since the epoch."""

    def __init__(self) -> None:
        self._began: dict[tuple[str, str, str | None], int] = {}
        """By topic, field and key, when the first value was left out. The newest entry is the last."""
        self._recent: list[tuple[str, str, str | None]] = []

    def add(self, topic: str, field: str, found: Iterable[tuple[str | None, int]], now: int) -> None:
        """Notes keys, each with the time of its first value that is left out."""
        for key, began in found:
            if (topic, field, key) not in self._began:
                self._began[topic, field, key] = min(began, now)
                self._recent.append((topic, field, key))
        for oldest in list(self._began)[:-KEYS_MAX] if len(self._began) > KEYS_MAX else ():
            del self._began[oldest]

    def describe(self, now: int) -> str:
        """Returns the warning about the keys that have begun within the last hour; empty if there are none.

        >>> keys = LeftOutKeys()
        >>> keys.add("ovens", "celsius", [("oven-3", 0), ("oven-4", 1000)], 1000)
        >>> keys.describe(SHOWN_MS)
        "the view leaves out values of another type in the field 'celsius' of ovens, sent with the key oven-4"
        """
        self._recent = [one for one in self._recent if one in self._began and now < self._began[one] + SHOWN_MS]
        keys = defaultdict(list)
        for topic, field, key in self._recent:
            keys[topic, field].append(key)
        places = [f"the field {field!r} of {topic}, sent {_with(found)}" for (topic, field), found in keys.items()]
        return f"the view leaves out values of another type in {'; and in '.join(places)}" if places else ""


def _with(keys: list[str | None]) -> str:
    named = [key for key in keys if key is not None]
    if not named:
        return "without a key"
    more = " and others" if len(named) > KEYS_SHOWN else ""
    return f"with the key{'s' * (len(named) > 1)} {', '.join(named[:KEYS_SHOWN])}{more}"
