"""Adds the headers by which readers of an app's output know that a corrected result replaces an earlier result.

A window may write its result for a key several times, as old records arrive. These records are versions of one *row*.
Each gets a header with the row's id, made of the step, the window and the key. Queries and SQL tables show only the
newest version of each id. For example, the count for the key `a` at 12:00 is written as 5, and later as 6. Both records
have the same id, so a query shows only the 6.

A result is a row only if nothing but `map`, `filter`, `merge` and joins with tables lies between its window and the
topic. Any other step can make several records of one, or change the key, and a reader would then hide all but one of
those records. The same holds for rows that an app reads from a topic and passes on. Updates of running totals get no
id, only a header that says that they are updates.

A session's bounds are part of its id. So a session that has grown is another row, and names the rows that it replaces.
A filter may have dropped some of those, so this module reports back to the session which of its results have reached
the topic, by changing the lists in `Events.replaces`.

The headers are computed when the window emits, kept here while the results pass the later steps, and added at the sink.
They cannot travel in the event's `Origin`, which has to stay as it is, because a failed event is known by it. This
module serves `.to()`; `table_rows` writes the headers of `.to_table()`.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from operator import attrgetter, itemgetter
from typing import NamedTuple

import msgspec

from zbroker.client.records import Headers
from zbroker.formats.row_versions import (
    KEYS,
    ROW_HEADER,
    TABLE_HEADER,
    TOTALS,
    UPDATE_HEADER,
    is_removable,
    replaced_in,
    replaces_header,
    row_in,
    without_row,
)
from zbroker.streams.events import Bounds, Events, Origin
from zbroker.streams.operators.base import Emit
from zbroker.streams.operators.row_ids import digest, key_name, window_name
from zbroker.streams.step_graph import last_steps, origins_of
from zbroker.streams.topology import SINK, PlannedStep, Stage, Step, has_updates

UPDATE = ((UPDATE_HEADER, b""),)
REPLACED_MAX = 100
"""The most rows that one record names, so that it fits into a batch. A session with more is written repeatedly."""


class _Session(NamedTuple):
    """A session's result. `replaces` is from `Events.replaces`, and `others` has the ids of the other rows."""

    bounds: Bounds
    replaces: list[Bounds]
    others: list[bytes]


class RowHeaders:
    """Sets `Events.headers` for a stage's output."""

    def __init__(self, stage: Stage, sink: Emit) -> None:
        self._stage = stage
        self._sink = sink
        self._origins: list[Origin] = []
        self._headers: list[Headers] = []
        """The origins and the headers of the results that a window is emitting."""
        self._unwritten: dict[int, _Session] = {}
        """The results of a session window that have not come to the sink yet, by the ids of their origins."""
        self._writes_updates = not stage.repartitions and any(map(has_updates, last_steps(stage)))
        makers = [one for step in last_steps(stage) for one in origins_of(step)]
        self._writes_alarms = bool(makers) and all(isinstance(one, Step) and one.is_alarm for one in makers)
        reads = Counter(source.topic for source in stage.pipeline.sources)
        self._passed_topics = {one.topic for one in stage.inputs if reads[one.topic] == 1 and self._keeps(one.target)}
        """The inputs whose rows stay rows. A topic that is read twice can give two records for one."""

    def _keeps(self, target: int) -> bool:
        """Returns whether the events for a step reach the application's topic as rows."""
        while target != SINK and self._stage.steps[target].step.keeps_rows:
            target = self._stage.steps[target].target
        return target == SINK and not self._stage.repartitions

    def emitter(self, planned: PlannedStep, emit: Emit) -> Emit:
        """Returns the function with which a step emits. With `.changes()`, each change is a record of its own."""
        is_row = planned.step.is_window and not planned.step.updates and self._keeps(planned.target)
        return partial(self._emit_results, step_name(self._stage, planned.prefix), emit) if is_row else emit

    def _emit_results(self, step: bytes, emit: Emit, events: Events) -> None:
        if events.values and not events.origins[0].withdraws:
            self._origins, self._headers = events.origins, _result_headers(step, events)
            self._unwritten = _sessions(step, events)
        try:
            emit(events)
        finally:
            self._origins, self._headers, self._unwritten = [], [], {}

    def write(self, events: Events) -> None:
        """Passes a stage's output to the sink."""
        if self._unwritten:
            events = self._replace_predecessors(events)
        elif self._origins:
            events = msgspec.structs.replace(events, headers=self._headers_of(events.origins))
        elif self._writes_updates:
            headers = [(one.headers or UPDATE) if one.offset < 0 else self._passed_on(one) for one in events.origins]
            events = msgspec.structs.replace(events, headers=headers)
        elif not self._stage.repartitions and any(map(attrgetter("headers"), events.origins)):
            events = msgspec.structs.replace(events, headers=list(map(self._passed_on, events.origins)))
        self._sink(events)

    def attach(self, events: Events) -> Events:
        """Returns events that are to wait in a join. A window's results get their headers now, in their origins."""
        if not self._origins:
            return events
        if self._unwritten:
            events = self._replace_predecessors(events, is_written=False)
        rows = zip(events.origins, events.headers or self._headers_of(events.origins), strict=True)
        origins = [msgspec.structs.replace(origin, headers=headers) for origin, headers in rows]
        return msgspec.structs.replace(events, origins=origins)

    def _replace_predecessors(self, events: Events, *, is_written: bool = True) -> Events:
        """Returns the records for sessions' results, and tells each session that this result is now its row.

        A result that is not written yet may still be filtered out, so its successor names its predecessors too.
        """
        indexes: list[int] = []
        headers: list[Headers] = []
        for index, own in enumerate(self._headers_of(events.origins)):
            bounds, replaces, others = self._unwritten.pop(id(events.origins[index]))
            if is_written:
                replaces.clear()
            if bounds not in replaces:
                replaces.append(bounds)
            for first in range(0, len(others) or 1, REPLACED_MAX):
                indexes.append(index)
                headers.append((*own, replaces_header(others[first : first + REPLACED_MAX])))
        return msgspec.structs.replace(events.take(indexes), headers=headers)

    def _headers_of(self, origins: list[Origin]) -> list[Headers]:
        """Returns the headers of those of a window's results that the later steps have kept."""
        if origins is self._origins:
            return self._headers
        by_origin = dict(zip(map(id, self._origins), self._headers, strict=True))
        return [by_origin[id(origin)] for origin in origins]

    def _passed_on(self, origin: Origin) -> Headers:
        """Returns the headers of an input record's result. A row gets a new id, since other apps may pass it on too."""
        if self._writes_alarms:  # an alarm is an event, even if an update has raised it
            return without_row(origin.headers)
        row = row_in(origin.headers)
        if row is None or origin.offset < 0:  # the latter has its headers from `attach`
            return origin.headers
        others = without_row(origin.headers)
        if dict(origin.headers).get(TABLE_HEADER) in (KEYS, TOTALS):  # `.to()` would not pass their withdrawals on
            return (*others, *UPDATE)
        if origin.topic not in self._passed_topics:
            return others
        name = step_name(self._stage, origin.topic.encode())
        headers = (*others, (ROW_HEADER, digest(name + row)))
        if not is_removable(origin.headers):
            return headers
        return (*headers, replaces_header(digest(name + replaced) for replaced in replaced_in(origin.headers)))


def step_name(stage: Stage, step: bytes) -> bytes:
    """Returns a name that outlasts restarts, resets, and a change in the number of tasks."""
    return b"%b %b %b " % (stage.pipeline.app.encode(), stage.name.encode(), step)


def _sessions(step: bytes, results: Events) -> dict[int, _Session]:
    """Returns results by the ids of their origins, if they are a session window's."""
    if results.replaces is None:
        return {}
    sessions = {}
    for key, value, origin, replaces in zip(
        results.keys, results.values, results.origins, results.replaces, strict=True
    ):
        bounds = [value["start"], value["end"]]
        others = [window_name(step, *other) + key_name(key) for other in replaces if other != bounds]
        sessions[id(origin)] = _Session(bounds, replaces, others)
    return sessions


def _result_headers(step: bytes, results: Events) -> list[Headers]:
    """Returns each result's header. Hashing is slow, so it is done once for a window, and only for long keys."""
    windows = list(map(itemgetter("start", "end"), results.values))
    names = {window: window_name(step, *window) for window in set(windows)}
    return [((ROW_HEADER, names[window] + key_name(key)),) for window, key in zip(windows, results.keys, strict=True)]
