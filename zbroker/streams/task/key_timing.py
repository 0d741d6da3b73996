"""Gives a task's operators the settings and measurements that they need to time each key by itself.

Timers, alarms and windows may act when one key, such as a device, has been silent for some time
(`operators.key_clocks`). The wall clock cannot measure that silence: while the task is down or has a backlog, the key's
records may exist and be unread. So silence is measured by `listened`, a clock that counts only the time for which the
task has found its input streams read to their ends.

Each stream has its own count of that time, and `listened` is the lowest count, so it never falls. A stream stops
counting while it is more than `LEAD_TICKS_MAX` ahead. Otherwise it would save up time during another stream's outage,
and `listened` would run on during its own. `listened` is stored in the task's `Progress`, and all counts go on from it
after a restart.
"""

from __future__ import annotations

from zbroker.streams.events import NO_TIME
from zbroker.streams.operators import key_clocks
from zbroker.streams.task.input import Input
from zbroker.streams.task.progress import Progress, TaskSettings

LEAD_TICKS_MAX = 2
"""The streams are looked at once in each tick, but not at the same moment, so their counts always differ a little."""


class TaskKeyTiming:
    """Implements `operators.base.KeyTiming` for one task. `tasks` is the number of tasks in its stage.

    Attributes:
        reads_sources: whether no stream comes from an earlier stage.
        listens: whether `listened` moves in this run.
        idle, future, tick: the app's settings, in ms.
        keys_kept: the task's share of the keys whose clocks are remembered.
        read_until: the broker's time up to which all inputs are read.
    """

    def __init__(self, progress: Progress, streams: list[Input], settings: TaskSettings, tasks: int) -> None:
        self.reads_sources = all(stream.planned.sender is None for stream in streams)
        self.listens = self.reads_sources and not settings.until_end
        self.idle = round(settings.idle * 1000)
        self.future = round(settings.future * 1000)
        self.tick = round(settings.tick * 1000)
        self.keys_kept = -(-key_clocks.KEYS_KEPT // tasks)
        self.read_until = NO_TIME
        self._progress = progress
        self._listened_to = {stream.name: progress.listened / 1000 for stream in streams}
        """For each stream, the seconds for which it was found read to its end."""

    @property
    def listened(self) -> int:
        return self._progress.listened

    @property
    def processed(self) -> int:
        return self._progress.counts.processed

    def on_read_to_end(self, name: str, seconds: float) -> None:
        """Adds seconds during which a stream was read to its end, and moves `listened` as far as all streams allow."""
        counts = self._listened_to
        if name in counts and 1000 * (counts[name] - min(counts.values())) <= LEAD_TICKS_MAX * self.tick:
            counts[name] += seconds
            self._progress.listened = round(min(counts.values()) * 1000)
