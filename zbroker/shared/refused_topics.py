"""Gives the name and the settings of the topic that keeps the messages which another topic has refused. Pure.

The MQTT server and bridges often cannot tell a sender that its message was refused, for example by a schema or for its
size. So they store a message for `badges` in `_mqtt.refused.badges` instead, and it is not lost. A right on the
*original* topic also covers this one, and whoever may write the original may create it with these settings.
"""

from __future__ import annotations

from collections.abc import Mapping

from zbroker.base.units import format_size, parse_size
from zbroker.protocol.frame_size import DEFAULT_FRAME, DEFAULT_FRAME_MIN, FRAME_OVERHEAD
from zbroker.shared.topics import NO_LIMIT

REFUSED_PREFIX = "_mqtt.refused."
"""Followed by the original's name."""

Settings = dict[str, int | str]


def refused_topic(topic: str) -> str:
    """Returns the topic with the messages that a topic has refused."""
    return REFUSED_PREFIX + topic


def original_topic(topic: str) -> str:
    """Returns the topic for which a topic's messages were meant.

    >>> original_topic(refused_topic("badges")), original_topic("badges")
    ('badges', 'badges')
    """
    return topic.removeprefix(REFUSED_PREFIX)


def refused_settings(original: Mapping[str, int | str]) -> list[Settings]:
    """Returns the settings to try in turn for a topic's refused messages, until the nodes accept the `max_batch`.

    A retention may be a promise to delete, which also holds for the refused messages. A table ignores its own.
    """
    retention: Settings = {name: original[name] for name in NO_LIMIT if name in original}
    if original.get("cleanup") == "compact":
        retention = dict(NO_LIMIT)
    return with_room(retention, parse_size(str(original.get("max_batch", "4MiB"))))


def with_room(settings: Settings, max_batch: int) -> list[Settings]:
    """Returns settings to try in turn for a topic that also takes what is too large for a `max_batch`.

    >>> [one["max_batch"] for one in with_room({}, 4 << 20)]
    ['64MiB', '32MiB', '16MiB', '8128KiB', '4MiB']
    """
    usual = DEFAULT_FRAME - FRAME_OVERHEAD
    sizes = {usual, usual // 2, usual // 4, DEFAULT_FRAME_MIN - FRAME_OVERHEAD, max_batch}
    if max_batch >= usual:
        sizes.add(max_batch + FRAME_OVERHEAD)  # for the headers with the cause
    return [
        {"partitions": 1, "cleanup": "delete", **settings, "max_batch": format_size(size)}
        for size in sorted(sizes, reverse=True)
        if size >= max_batch
    ]
