"""Patterns of topic names: `*` stands for any characters, as in `sensors.*`. Internal topics match no pattern."""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.shared.topics import is_internal, matches_pattern, needs_its_name


def is_pattern(topic: str) -> bool:
    """Whether a text is a pattern: topic names cannot contain `*`."""
    return "*" in topic


def matches(patterns: Iterable[str], topic: str) -> bool:
    """Whether one of the patterns matches a topic's name.

    >>> matches(["sensors.*"], "sensors.hall-1"), matches(["sensors.*"], "sensors")
    (True, False)
    >>> matches(["*"], "__groups")
    False
    """
    return not is_internal(topic) and any(
        matches_pattern(topic, pattern) and not needs_its_name(topic) if is_pattern(pattern) else topic == pattern
        for pattern in patterns
    )
