"""MQTT topics and filters: what is well-formed, and what matches what. Pure.

An MQTT topic is levels with `/` between them, and a level may be empty. In a filter, the level `+` stands for any one
level, and a last level `#` for any number of levels, also for none. A filter that begins with a wildcard matches no
MQTT topic that begins with `$`.
"""

from __future__ import annotations

BYTES_MAX = 65_535
WRITTEN_MAX = 255
"""The most characters in the filter of a right or a route."""
SHARE_PREFIX = "$share/"
_WILDCARDS = ("+", "#")


def filter_problem(topic_filter: str) -> str:
    """Returns what a text lacks to be a filter, as the end of a sentence, or an empty string if it is a filter.

    The caller must remove a `$share/NAME/` first.
    """
    levels = topic_filter.split("/")
    if "#" in levels[:-1] or any(len(level) > 1 and ("+" in level or "#" in level) for level in levels):
        return "expected + as a whole level of the filter, and # as its whole last level"
    return _text_problem(topic_filter)


def written_filter_problem(topic_filter: str) -> str:
    """Returns what is wrong with the filter of a right or a route, like `filter_problem`.

    It also refuses what MQTT allows, but a person hardly means.
    """
    levels = topic_filter.split("/")
    if len(topic_filter) > WRITTEN_MAX:
        return f"expected at most {WRITTEN_MAX} characters"
    if topic_filter.endswith("*") or "*" in levels:
        return "expected MQTT's wildcards: + for one level, and # for all further levels"
    if topic_filter.startswith(SHARE_PREFIX):
        return "expected the filter without $share/NAME/"
    if topic_filter != topic_filter.strip() or not topic_filter.isprintable():
        return "expected no space at either end, and no invisible character"
    return filter_problem(topic_filter)


def _text_problem(text: str) -> str:
    if not text:
        return "expected at least one character"
    if "\0" in text:
        return "expected no null character"
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        return "expected UTF-8"
    return f"expected at most {BYTES_MAX:,} bytes" if size > BYTES_MAX else ""


def matches(topic_filter: str, topic: str) -> bool:
    """Returns whether a filter matches an MQTT topic.

    >>> [matches("plant/#", topic) for topic in ("plant", "plant/oven1/temp", "plants")], matches("#", "$SYS/load")
    ([True, True, False], False)
    """
    return covers(topic_filter, topic)


def covers(wide: str, narrow: str) -> bool:
    """Returns whether a filter matches every MQTT topic that another filter matches.

    >>> covers("plant/#", "plant/+/temp"), covers("plant/+", "plant/#")
    (True, False)
    """
    if narrow.startswith("$") and wide.startswith(_WILDCARDS):
        return False
    levels = _levels(narrow)
    wide_levels = wide.split("/")
    for index, level in enumerate(wide_levels):
        if level == "#":
            return True
        if index == len(levels) or levels[index] == "#" or level not in ("+", levels[index]):
            return False
    return len(wide_levels) == len(levels)


def overlap(one: str, other: str) -> bool:
    """Returns whether some MQTT topic matches both filters.

    >>> overlap("+/oven1", "plant/#"), overlap("valves/1", "plant/#")
    (True, False)
    """
    if {one[0], other[0]} in ({"$", "+"}, {"$", "#"}):
        return False
    shorter, longer = sorted((_levels(one), _levels(other)), key=len)
    for first, second in zip(shorter, longer, strict=False):
        if "#" in (first, second):
            return True
        if first != second and "+" not in (first, second):
            return False
    return longer[len(shorter) :] in ([], ["#"])


def _levels(topic_filter: str) -> list[str]:
    """Returns a filter's levels. Where `#` cannot stand for no level, because no MQTT topic is empty, it is `+/#`."""
    return {"#": "+/#", "/#": "/+/#"}.get(topic_filter, topic_filter).split("/")
