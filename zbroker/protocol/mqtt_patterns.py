"""Patterns in the filter of a right: the level `%u` stands for the user's name, and `%c` for the client id. Pure.

A user's MQTT rights are topic filters. With a pattern, one filter such as `plant/%u/#` gives each device its own branch
of topics. A pattern counts only as a whole level. If the name is empty, begins with `$`, or has `/`, `+` or `#`, the
filter grants nothing, since a client could otherwise widen its rights by its choice of a client id.
"""

from __future__ import annotations

from collections.abc import Iterable

USER, CLIENT = "%u", "%c"


def has_pattern(topic_filter: str, patterns: Iterable[str] = (USER, CLIENT)) -> bool:
    """Returns whether a filter has one of some patterns as a level."""
    return not set(patterns).isdisjoint(topic_filter.split("/"))


def filled(topic_filters: Iterable[str], user: str, client_id: str) -> list[str]:
    """Returns filters with names in place of their patterns. A filter is left out if its name is no plain level.

    >>> filled(["plant/%u/#", "tele/%c/+", "all"], "oven", "a"), filled(["tele/%c/+", "all"], "oven", "#")
    (['plant/oven/#', 'tele/a/+', 'all'], ['all'])
    """
    names = {USER: user, CLIENT: client_id}
    unusable = [pattern for pattern, name in names.items() if not _is_plain_level(name)]
    usable = (one for one in topic_filters if not has_pattern(one, unusable))
    return ["/".join(names.get(level, level) for level in one.split("/")) for one in usable]


def without_literal_patterns(topic_filter: str, user: str) -> str:
    """Returns a filter for people, with names in place of the patterns inside its levels, which are only text.

    >>> without_literal_patterns("meter-%u/%u/plug-%c/#", "hall1")
    'meter-hall1/%u/plug-CLIENT_ID/#'
    """
    return "/".join(_meant_level(level, user) for level in topic_filter.split("/"))


def _meant_level(level: str, user: str) -> str:
    if level in (USER, CLIENT):
        return level
    return level.replace(USER, user).replace(CLIENT, "CLIENT_ID")


def _is_plain_level(name: str) -> bool:
    return bool(name) and not name.startswith("$") and set(name).isdisjoint("/+#")
