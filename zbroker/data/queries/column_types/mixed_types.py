"""Decides the type of a mixed field, whose values have several kinds, from what the query does with it. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from typing import Literal

from zbroker.formats.cells import MISSING

DISTINCT_MAX = 1000
"""A census remembers so many different values, and so many keys, for each kind."""

Use = Literal[
    "calculates",
    "converts",
    "picks",
    "sorts",
    "tells apart",
    "becomes text",
    "meets text",
    "meets word",
    "meets digits",
    "meets integer",
]
"""What a query does with a field:

calculates     anything that is not listed here, such as `+` or `->>`
converts       casts it to a type other than text, or joins or unites it with a column of numbers
picks          compares it by size, as `max` and `>` do
sorts          orders by it
tells apart    groups by it, joins it with itself, or looks for its distinct values
becomes text   casts it to text
meets text     compares it or mixes it with a column of text
meets word     does so with a constant such as 'n/a'
meets digits   does so with a constant that spells a number or a boolean, such as '17'
meets integer  does so with a constant such as 17
"""

Wanted = Literal["numbers", "boolean", "json", "text", "strings", "variant"]
"""The values that a field keeps. `text` and `variant` keep all values."""

CountedKind = Literal["number", "list", "other", "state"]
"""The states are those other values that are not in `NO_READING`."""

NO_READING = MISSING | {"unknown", "unavailable"}
"""What sensors send in place of a reading, in lower case. Home Assistant's sensors begin with the last two."""

_SWITCH_STATES = frozenset(("true", "false", "on", "off", "yes", "no"))


class Census:
    """The different values of a field. Records do not count, so a flood of "n/a" is a single value.

    Attributes:
        fractions: grows whenever numbers come that are no 64-bit integers.
    """

    def __init__(self) -> None:
        self.fractions = 0
        self._values: defaultdict[CountedKind, set[str]] = defaultdict(set)
        self._keys: defaultdict[CountedKind, set[str]] = defaultdict(set)

    @property
    def has_fractions(self) -> bool:
        """Whether some number is no 64-bit integer."""
        return self.fractions > 0

    @property
    def has_more_than_states(self) -> bool:
        """Whether the numbers, without 0 and 1, are at least as many as the booleans. Garbage counts for neither."""
        return 0 < len(self._values["number"] - {"0", "1"}) >= len(self._values["other"] & {"true", "false"})

    @property
    def may_be_codes(self) -> bool:
        """Whether the numbers may be error codes among a machine's states, and not readings among some "n/a"."""
        has_states = len(self._values["other"]) > 1 and self._keys["number"] <= self._keys["state"]
        return has_states and not self.has_fractions

    @property
    def summary(self) -> object:
        """Changes whenever a query might get other types."""
        flags = (self.has_fractions, self.has_more_than_states, self.may_be_codes)
        return self.is_mostly("number"), self.is_mostly("list"), flags

    def add(self, kind: CountedKind, values: Collection[str], keys: Collection[str]) -> None:
        """Adds values of one kind as text, and the keys that have sent them."""
        for known, new in ((self._values[kind], values), (self._keys[kind], keys)):
            if len(known) < DISTINCT_MAX:
                known.update(new)
        if kind == "state":
            self.add("other", values, keys)

    def is_mostly(self, kind: Literal["number", "list"]) -> bool:
        """Returns whether a kind has at least as many different values as there are other values.

        If some key sends only that kind, each key with other values counts once, however its texts vary.
        """
        values = self._values[kind]
        others = self._values["other"]
        if set(map(str.casefold, others)) <= _SWITCH_STATES:  # other firmware sends these as 1 and 0
            values = values - {"0", "1"}
        against = len(others)
        if not self._keys[kind] <= self._keys["other"]:
            against = min(against, len(self._keys["other"]))
        return 0 < len(values) >= against < DISTINCT_MAX


def wanted_for(
    uses: Collection[Use], usual: Wanted, census: Callable[[], Census], has_fractions: Callable[[], bool]
) -> Iterator[Wanted]:
    """Yields what a field should keep, the best first. The caller takes the first with which the query is valid.

    Args:
        usual: what the field keeps if the query only shows it.
        census: is called only if the decision needs it, since it scans the values.
        has_fractions: the same, for the field and those that it is joined with.

    >>> list(wanted_for({"tells apart", "sorts"}, "numbers", Census, bool))
    ['variant', 'numbers']
    >>> list(wanted_for({"tells apart", "calculates"}, "numbers", Census, bool))
    ['numbers', 'numbers']
    """
    needs_all = any(use in uses for use in ("tells apart", "becomes text", "meets text", "meets word"))
    if any(use in uses for use in ("calculates", "converts", "picks")):
        yield from _for_calculation(uses, usual, census)
    elif needs_all:
        yield from _for_all_values(uses, usual, census, has_fractions)
    elif "sorts" in uses or "meets integer" in uses:
        if usual == "text" and "meets integer" not in uses and census().may_be_codes and census().is_mostly("number"):
            yield "variant"  # either kind may be the one that matters, and sorting can keep both
        yield from _for_calculation(uses, usual, census)
    yield usual


def _for_calculation(uses: Collection[Use], usual: Wanted, census: Callable[[], Census]) -> Iterator[Wanted]:
    if "meets word" in uses and (usual == "text" or "picks" not in uses):
        yield "text"  # the query sorts the garbage out itself, and a number cannot be compared with it
    may_read_json = usual == "json" and "calculates" in uses
    if usual == "boolean":
        yield "numbers" if census().has_more_than_states else "boolean"
    if usual == "numbers" or (not may_read_json and census().is_mostly("number")):
        yield "numbers"
    if usual == "text" and "calculates" not in uses and "converts" not in uses:
        yield "strings"  # a stray number would come before all names


def _for_all_values(
    uses: Collection[Use], usual: Wanted, census: Callable[[], Census], has_fractions: Callable[[], bool]
) -> Iterator[Wanted]:
    """In a variant, 17 equals neither '17' nor 17.0. Text cannot be compared with a number."""
    needs_text = usual == "json" or "meets text" in uses or "meets digits" in uses
    if "meets integer" in uses:
        yield "numbers" if needs_text or has_fractions() else "variant"
    elif needs_text or ("becomes text" in uses and has_fractions()):
        yield "text"
    elif usual != "text" or census().is_mostly("number"):
        yield "variant"
