"""Queue names and queue settings, which are written, checked and shown as those of topics are.

To add a setting, add a field to `QueueSettings` and an entry to `SETTINGS`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from zbroker.errors import InvalidRequest
from zbroker.shared.topics import DAY, HOUR, SECOND, Setting, choice, duration, parse_setting, whole_number

QUEUES_MAX = 1000
"""The most queues that a cluster may have."""
QUEUE_TOPICS_MAX = 1000
"""The most topics that one queue may have."""
FOREVER = 100 * 365 * DAY
"""How `keep_dead=forever` is stored: as the longest time that the setting takes, which every release can read."""

HoldCause = Literal["", "waiting", "leased", "old_level", "compacted", "no_room", "large", "unreadable"]
"""Why a job holds retention: it is waiting or leased, or else why it has no copy. Empty if one is due."""


class QueueSettings(msgspec.Struct, frozen=True):
    """All settings of a queue, defaults included. Durations are in milliseconds."""

    attempts: int = 5
    backoff: int = SECOND
    backoff_max: int = 600 * SECOND
    lease: int = 30 * SECOND
    keep_dead: int = FOREVER
    hold_retention: Literal["yes", "no"] = "yes"
    start: Literal["earliest", "latest"] = "earliest"
    order: Literal["none", "key"] = "none"

    @property
    def holds(self) -> bool:
        """Whether unfinished and dead jobs keep their records from being deleted for their age."""
        return self.hold_retention == "yes"

    def to_strings(self) -> dict[str, int | str]:
        """The settings as text, which `changed` turns back into the same settings."""
        return {name: setting.format(getattr(self, name)) for name, setting in SETTINGS.items()}

    def changed(self, given: Mapping[str, int | str]) -> QueueSettings:
        """These settings with some others, as people write them.

        >>> QueueSettings().changed({"attempts": "3", "lease": "1m"}).lease
        60000

        Raises:
            InvalidSetting: a setting is unknown, or its value is not allowed; `.details["setting"]` names the setting.
        """
        values = {name: parse_setting(name, value, SETTINGS) for name, value in given.items()}
        return msgspec.structs.replace(self, **values)


ORDERED_RETRIES: dict[str, int | str] = {"attempts": 155, "backoff": "1s", "backoff_max": "30s"}
"""Retries that last an hour even if each back-off is a fifth shorter. Later jobs of its key overtake a dead job."""


def settings_of_new_queue(given: Mapping[str, int | str]) -> QueueSettings:
    """Returns the given settings with their defaults. `order=key` has `ORDERED_RETRIES`, unless any of these is given.

    Raises:
        InvalidSetting: as `QueueSettings.changed`.
    """
    settings = QueueSettings().changed(given)
    if settings.order == "key" and ORDERED_RETRIES.keys().isdisjoint(given):
        return settings.changed(ORDERED_RETRIES)
    return settings


def settings_to_send(given: Mapping[str, int | str]) -> dict[str, int | str]:
    """A program's settings, checked, and written as a node shows them. Python's booleans stand for yes and no.

    >>> settings_to_send({"hold_retention": False, "lease": "60s"})
    {'hold_retention': 'no', 'lease': '1m'}

    Raises:
        InvalidSetting: as `QueueSettings.changed`.
    """
    words = dict(given)
    for name, value in given.items():
        if isinstance(value, bool):
            words[name] = "yes" if value else "no"
    shown = QueueSettings().changed(words).to_strings()
    return {name: shown[name] for name in given}


def check_queue_name(name: str) -> str:
    """Returns `name` if a queue may have it. The rule is that of groups, since Kafka's share groups are queues.

    Raises:
        InvalidRequest: the name is empty, too long, or has control characters.
    """
    if not 0 < len(name) <= 255 or any(ord(letter) < 32 or ord(letter) == 127 for letter in name):
        raise InvalidRequest(
            f"found queue name {name[:60]!r}, expected 1 to 255 characters, none of them control characters"
        )
    return name


_parse_keep_dead, _format_keep_dead = duration(0, FOREVER, "forever")

SETTINGS: dict[str, Setting] = {
    "attempts": Setting(*whole_number(1, 1000), description="how many attempts of a job may fail before it is dead"),
    "backoff": Setting(
        *duration(0, 365 * DAY),
        description="how long a job waits after its first failure; doubled after each further failure, "
        "less a random part of up to a fifth",
    ),
    "backoff_max": Setting(*duration(0, 365 * DAY), description="the longest that a job waits after a failure"),
    "lease": Setting(
        *duration(SECOND, HOUR), description="how long a worker may be silent before its jobs go to others"
    ),
    "keep_dead": Setting(
        lambda text: FOREVER if (ms := _parse_keep_dead(text)) is None else ms,
        lambda ms: _format_keep_dead(None if ms == FOREVER else ms),
        description="how long a dead job is kept, unless it is redriven or discarded",
    ),
    "hold_retention": Setting(
        *choice("yes", "no"),
        description="whether unfinished and dead jobs keep their records beyond the topic's `retention`",
    ),
    "start": Setting(
        *choice("earliest", "latest"),
        description="where the queue begins in topics that are added from then on: `earliest` or `latest`",
    ),
    "order": Setting(
        *choice("none", "key"),
        description="`key`: the jobs of one key run one at a time, in order, and a new queue retries for an hour by "
        "default; fixed once the queue has a topic",
    ),
}
"""All settings by name, in the order in which they are shown."""
