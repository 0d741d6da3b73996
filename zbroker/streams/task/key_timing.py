"""What a task measures and sets for `operators.key_clocks`."""

from __future__ import annotations

from zbroker.streams.events import NO_TIME
from zbroker.streams.operators import key_clocks
from zbroker.streams.task.input import Input
from zbroker.streams.task.progress import Progress, TaskSettings


class TaskKeyTiming:
    """The `KeyTiming` of one of a stage's `tasks`."""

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
        """Notes that a stream has had no backlog for so much longer. The silence of keys counts while none has."""
        if name in self._listened_to:
            self._listened_to[name] += seconds
            self._progress.listened = round(min(self._listened_to.values()) * 1000)
