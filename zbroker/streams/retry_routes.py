"""Decides for `zbroker app retry` to which task a record in a topic for errors goes back, or why it cannot.

A record must go back only to the pipeline in which it has failed. Another pipeline that reads the same input has
processed it already, and would count it twice. This module does no I/O.

A record normally has a `ReturnAddress` in its headers (`task.failed_records`). That names the task, and the task's
*life*, a random name that changes with a reset. The record goes back if that task still has that life.

Versions up to 0.7.2 wrote only the record's place in the input. For such an *unmarked* record, the pipeline is
inferred. The *suspects* are the pipelines that write to this topic for errors, have read that place, and had unmarked
failures.

- If the topic has as many copies of the record as there are suspects, it has failed in all of them, and each gets one
  copy.
- Otherwise the suspects are left out whose failures are all explained by records of that first kind.
- If there are still too many suspects, the error's text may name the pipeline. If not, the record is refused.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.streams.events import Origin
from zbroker.streams.task.failed_records import (
    APP,
    ERROR,
    PIPELINE,
    RETRY,
    TRUNCATED,
    FailedHeaders,
    InputEvent,
    ReturnAddress,
)
from zbroker.streams.task.progress import Progress
from zbroker.streams.topology import is_app_topic

CUT_SHORT = "too large to be kept whole in the topic for errors"
NO_INPUT = "not a stream's input record, but a result of a window, a join or a timer, or a table's record"
RESET = "set aside before the pipeline was reset"
UNKNOWN_PIPELINE = "set aside by an earlier version, which did not say in which of several pipelines"
UNKNOWN_STEP = "set aside by an earlier version behind a .key(), a join or a timer, perhaps with another value"

InputPlace = tuple[str, int, int]


class KnownTask(NamedTuple):
    """A task of any app, as of its last commit."""

    app: str
    pipeline: str
    stage: str
    number: int
    progress: Progress

    @property
    def unmarked_failed(self) -> int:
        """How many records the task has set aside without a `ReturnAddress`."""
        return self.progress.unmarked_failed if self.progress.life else self.progress.counts.failed

    def inputs_with(self, place: InputPlace) -> list[str]:
        """Returns the names of the inputs from which the task has taken a record."""
        topic, partition, offset = place
        positions = self.progress.positions.items()
        return [name for name, at in positions if (at.topic, at.partition) == (topic, partition) and offset < at.offset]


class FailedRecord(NamedTuple):
    """A record of a topic for errors."""

    key: bytes | None
    value: bytes | None
    timestamp: int
    append_time: int
    headers: FailedHeaders

    def as_event(self, name: str, place: InputPlace, timestamp: int, append_time: int) -> InputEvent:
        """Returns the input record that it was."""
        origin = Origin(*place, timestamp, self.key, self.value, self.headers.own, append_time)
        return InputEvent(name, self.key, timestamp, origin)


class Route(NamedTuple):
    """The way back of one record."""

    task: KnownTask
    event: InputEvent


class Refusal(NamedTuple):
    """Why a record cannot go back. `pipeline` is empty if it is not known."""

    pipeline: str
    reason: str


class Router:
    """Routes the records of one topic for errors, in their order.

    Args:
        tasks: those of the app, and of all other apps if the app has `unmarked_failed` records.
        copies: how often each input record is in the topic without an app's name.
    """

    def __init__(self, app: str, topic: str, tasks: Sequence[KnownTask], copies: Counter[InputPlace]) -> None:
        self._app = app
        self._own = {(task.stage, task.number): task for task in tasks if task.app == app}
        self._writers = [task for task in tasks if topic in task.progress.error_topics]
        self._failed_later = {
            (task.app, task.pipeline)
            for task in self._writers
            if task.unmarked_failed and any(is_app_topic(at.topic) for at in task.progress.positions.values())
        }
        self._copies = copies
        self._seen: Counter[InputPlace] = Counter()
        self._explained: Counter[tuple[str, str, int]] = Counter()
        """By app, stage and task, its failures that all pipelines share, as they do a malformed record."""
        for place, count in copies.items():
            if count >= len(suspects := self._suspects(place)):
                self._explained.update((task.app, task.stage, task.number) for task in suspects)

    def route(self, record: FailedRecord) -> Route | Refusal | None:
        """Returns a record's way back. None: it is not the app's record, or it repeats an earlier one."""
        added = record.headers.added
        if APP not in added:
            return self._infer(record)
        if added[APP] != self._app.encode():
            return None
        found = self._follow(record)
        return Refusal(added.get(PIPELINE, b"").decode(errors="replace"), found) if isinstance(found, str) else found

    def _follow(self, record: FailedRecord) -> Route | str:
        try:
            address = msgspec.json.decode(record.headers.added.get(RETRY, b""), type=ReturnAddress)
            event = msgspec.msgpack.decode(address.event, type=InputEvent) if address.event else None
        except DECODE_ERRORS:
            return CUT_SHORT
        task = self._own.get((address.stage, address.task))
        if task is None or task.progress.life != address.life:
            return RESET
        if event is None and record.headers.place is not None:
            event = record.as_event(address.input, record.headers.place, *address.times)
        if event is None or event.input not in task.progress.positions:
            return NO_INPUT
        return Route(task, event)

    def _infer(self, record: FailedRecord) -> Route | Refusal | None:
        place = record.headers.place
        if place is None:
            is_suspect = any(task.app == self._app and task.unmarked_failed for task in self._writers)
            return Refusal("", NO_INPUT) if is_suspect else None
        suspects = self._suspects(place)
        if all(task.app != self._app for task in suspects):
            return None
        copy = self._seen[place]
        self._seen[place] += 1
        copies = self._copies[place]
        if copies < len(suspects):
            suspects = [task for task in suspects if self._has_unexplained_failures(task)]
        if copies >= len(suspects) > 0:  # it has failed in all of them
            return self._check(record, place, suspects[copy]) if copy < len(suspects) else None
        error = record.headers.added[ERROR].decode(errors="replace")
        named = [task for task in suspects if f", in {task.pipeline}, " in error]  # a function names its pipeline
        if len(named) == copies == 1:
            return self._check(record, place, named[0])
        return Refusal("", UNKNOWN_PIPELINE)

    def _has_unexplained_failures(self, task: KnownTask) -> bool:
        explained = self._explained[task.app, task.stage, task.number]
        return task.unmarked_failed > explained or (task.app, task.pipeline) in self._failed_later

    def _suspects(self, place: InputPlace) -> list[KnownTask]:
        """Returns a task that has taken a record for each pipeline in which the record may have failed."""
        found: dict[tuple[str, str], KnownTask] = {}
        for task in self._writers:
            has_failed = task.unmarked_failed or (task.app, task.pipeline) in self._failed_later
            if has_failed and task.inputs_with(place):
                found.setdefault((task.app, task.pipeline), task)
        return [found[name] for name in sorted(found)]

    def _check(self, record: FailedRecord, place: InputPlace, task: KnownTask) -> Route | Refusal | None:
        if task.app != self._app:
            return None
        name, *others = task.inputs_with(place)
        if TRUNCATED in record.headers.added:
            return Refusal(task.pipeline, CUT_SHORT)
        if name not in task.progress.clocks:
            return Refusal(task.pipeline, NO_INPUT)
        if others or (task.app, task.pipeline) in self._failed_later or _holds_records(task.progress.fingerprint):
            return Refusal(task.pipeline, UNKNOWN_STEP)
        return Route(task, record.as_event(name, place, record.timestamp, record.append_time))


def _holds_records(fingerprint: str) -> bool:
    """Returns whether a stage has a step that keeps records in its state, and processes them later."""
    states = fingerprint.split(" | ")[1:]
    return any(state.endswith("Timer") or re.match(r"(?!table)\w+ join", state) for state in states)
