"""Counts late records by key, in bounded memory, so that a report can name the keys that have lost the most.

A record is late if it arrives after its window or join has stopped taking records. The cause is often one device with a
wrong clock, and the counts point to it.

`total` is always exact. Once there are more than twice `KEYS_COUNTED` keys, only the `KEYS_COUNTED` keys with the most
records are kept. A forgotten key begins at 0 again, so the count of a key may be too low, but never too high.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

KEYS_COUNTED = 1000
KEYS_NAMED = 3
KEY_BYTES_SHOWN = 100

Key = bytes | None


def show_key(key: Key) -> str:
    """Returns a key's name for a sentence."""
    return "no key" if key is None else f"key {key[:KEY_BYTES_SHOWN].decode(errors='backslashreplace')!r}"


class LateKeys:
    """The number of late records, in all and by key. With too many keys, those with the fewest are forgotten."""

    def __init__(self) -> None:
        self.total = 0
        self._counts: Counter[Key] = Counter()
        self._examples: dict[Key, str] = {}
        self._has_forgotten = False

    def add(self, counts: Mapping[Key, int], example_of: Callable[[Key], str] = show_key) -> None:
        """Counts records. `example_of` describes one of a key's records."""
        self.total += sum(counts.values())
        self._counts.update(counts)
        if len(self._counts) > 2 * KEYS_COUNTED:
            self._has_forgotten = True
            self._counts = Counter(dict(self._counts.most_common(KEYS_COUNTED)))
            self._examples = {key: text for key, text in self._examples.items() if key in self._counts}
        self._examples.update({key: example_of(key) for key in counts if key in self._counts})

    def merge(self, other: LateKeys) -> None:
        """Adds the records of another count."""
        self.add(other._counts, other._examples.__getitem__)
        self.total += other.total - other._counts.total()
        self._has_forgotten |= other._has_forgotten

    @property
    def has_several(self) -> bool:
        """Whether the records have more than one key."""
        return len(self._counts) > 1

    def describe(self) -> str:
        """Returns how many keys there are, and which have the most records."""
        if not self.has_several:
            return "of 1 key"
        number = f"over {2 * KEYS_COUNTED:,}" if self._has_forgotten else f"{len(self._counts):,}"
        named = ", ".join(f"{count:,} with {show_key(key)}" for key, count in self._counts.most_common(KEYS_NAMED))
        return f"of {number} keys ({named}{', and so on' if len(self._counts) > KEYS_NAMED else ''})"

    def cause(self) -> str:
        """Returns the text for the health finding: a record of the key with the most, and the counts; or empty text."""
        if not self.total:
            return ""
        ((key, _),) = self._counts.most_common(1)
        return f"{self._examples[key]}. Dropped records: {self.total}, {self.describe()}"
