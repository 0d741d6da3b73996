"""Decides the type of a mixed field, whose values have several kinds, from what the query does with it. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Literal

DISTINCT_MAX = 1000
"""A census remembers so many different values of each kind."""

Use = Literal[
    "calculates",
    "converts",
    "picks",
    "sorts",
    "tells apart",
    "becomes text",
    "meets text",
    "meets word",
    "meets integer",
]
"""What a query does with a field:

calculates     anything that is not listed here, such as `+` or `->>`
converts       casts it to a type other than text, or joins or unites it with a column of numbers
picks          compares it by size, as `max` and `>` do
sorts          orders by it
tells apart    groups by it, joins it with itself, or looks for its distinct values
becomes text   casts it to text
meets text     compares it or mixes it with text
meets word     does so with constant text that is no number, such as 'n/a'
meets integer  does so with a constant whole number
"""

Wanted = Literal["numbers", "boolean", "json", "text", "strings", "variant"]
"""The values that a field keeps. `text` and `variant` keep all values."""


class Census:
    """The different values of a field. Records do not count, so one device's endless "n/a" is a single value.

    Attributes:
        has_fractions: whether some number is no 64-bit integer.
    """

    def __init__(self) -> None:
        self.has_fractions = False
        self._numbers: set[str] = set()
        self._spelled_numbers: set[str] = set()
        self._others: set[str] = set()

    @property
    def is_numeric(self) -> bool:
        """Whether the numbers, with those in quotes, are at least as many as the other values."""
        return self._is_outnumbered(self._others, self._numbers | self._spelled_numbers)

    @property
    def is_mostly_json_numbers(self) -> bool:
        """Whether the numbers without quotes are at least as many as the other values."""
        return self._is_outnumbered(self._others | self._spelled_numbers, self._numbers)

    @property
    def summary(self) -> object:
        """Changes whenever a query might get other types."""
        return self.is_numeric, self.is_mostly_json_numbers, self.has_fractions

    def add(
        self, numbers: Iterable[str], spelled: Iterable[str], others: Iterable[str], *, has_fractions: bool
    ) -> None:
        """Adds values as text: JSON's numbers, numbers in quotes, and all others."""
        self.has_fractions |= has_fractions
        for known, new in ((self._numbers, numbers), (self._spelled_numbers, spelled), (self._others, others)):
            if len(known) < DISTINCT_MAX:
                known.update(new)

    @staticmethod
    def _is_outnumbered(others: set[str], numbers: set[str]) -> bool:
        if others <= {"true", "false"}:  # other firmware sends these as 1 and 0
            numbers = numbers - {"0", "1"}
        return 0 < len(numbers) >= len(others) < DISTINCT_MAX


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
    needs_all = any(use in uses for use in ("tells apart", "becomes text", "meets text"))
    calculates = "calculates" in uses or "converts" in uses
    orders = "picks" in uses or ("sorts" in uses and not needs_all)
    if calculates or orders or (usual == "text" and "meets integer" in uses and not needs_all):
        if "meets word" in uses and (usual == "text" or "picks" not in uses):
            yield "text"  # the query sorts the garbage out itself, and a number cannot be compared with it
        if usual == "numbers" or ((usual != "json" or "calculates" not in uses) and census().is_numeric):
            yield "numbers"
        if usual == "text" and orders and not calculates:
            yield "strings"  # a stray number would come before all names
    elif "meets text" in uses or (needs_all and usual == "json"):
        yield "text"
    elif "becomes text" in uses and has_fractions():
        yield "text"  # a variant would give "17.0"
    elif needs_all and "meets integer" in uses and has_fractions():
        yield "numbers"  # in a variant, 17.0 is not 17
    elif needs_all and (usual != "text" or "meets integer" in uses or census().is_mostly_json_numbers):
        yield "variant"
    yield usual
