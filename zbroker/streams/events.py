"""Defines the form in which records and results pass through the operators of a stream app.

`Events` has many events at a time, as parallel lists of keys, values, times and origins. So the engine's own cost, such
as a call of each operator, is paid once for a batch.

An event's `Origin` stays with it through maps and filters. It says which input record an error is to be blamed on, and
whether the event is a correction or a withdrawal. Origins are stored in the state and sent between stages, with their
fields by position. So a new field must come last, and have a default.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any
from zlib import crc32

import msgspec

from zbroker.client.records import Headers, Record
from zbroker.formats.row_versions import NULL_KEY
from zbroker.streams.values import key_bytes as key_bytes

NO_TIME = -(1 << 62)
"""The watermark before the first record."""
END_OF_TIME = 1 << 62
"""Later than any real time. It stands for "never", and in `Events.watermarks` marks an event from the future."""

Bounds = list[int]
"""The start and the end of a window."""


class Origin(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=0):
    """The input record that an event comes from. Errors name it, and repartition topics carry it.

    The result of a window or timer comes from no single record. Its `offset` is -1, and `topic` names the operator.

    Attributes:
        value: the input record's bytes; if `packed`, the value that an earlier stage made of them (`codec`).
        append_time: the clock of the partition's leader when the record arrived, in ms.
        watermark: in a repartition topic, the event's entry of `Events.watermarks`.
        number: tells apart equal events that come from one record.
        ends_window: whether the event's time is the end of a window. A later window takes it for the ms before.
        result: the name of the result that the event was made of, if that may be corrected (`operators.corrections`).
        withdraws: whether the event has no value, and takes back all earlier events with that name.
        stamp: the timestamp that topics and functions see, if that is not the event's time: the start of its window.
        corrects: whether the result follows a withdrawal. A step that can no longer withdraw must refuse it too.
        row: the id of the row that the event is a version of, on its way to a table or to an aggregate of rows.
        repeats: whether the update comes from an edit of the program, and from no new record.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None = None
    headers: Headers = ()
    append_time: int = 0
    packed: bool = False
    watermark: int = NO_TIME
    number: int = 0
    ends_window: bool = False
    result: bytes = b""
    withdraws: bool = False
    stamp: int | None = None
    corrects: bool = False
    row: bytes = b""
    repeats: bool = False

    @property
    def is_update(self) -> bool:
        """Whether the event belongs to a row that has no fixed time, as a running total (`operators.corrections`)."""
        return bool(self.row) and not self.result

    def __str__(self) -> str:
        if self.offset < 0:
            return f"the result of {self.topic} for key {self.key!r} at time {self.timestamp}"
        return f"topic {self.topic}, partition {self.partition}, offset {self.offset}"


decode_origin = msgspec.msgpack.Decoder(Origin).decode


class Events(msgspec.Struct):
    """Columns of equal length. Operators share the lists, and never change lists that they were given.

    Attributes:
        times: event times, in ms since the epoch.
        watermarks: the highest event time that each event's input partition had reached with the event. It decides
            whether the event is late, so that the decision does not depend on how fast the input is read. None: no
            event is behind an earlier one. `END_OF_TIME`: the event is from the future, and has moved no clock.
        unchanged: whether the values are still those of `Origin.value`, so that these bytes can be sent on.
        isolated: whether each event is all that its origin has caused so far. If it fails, nothing has to be undone.
        headers: only for the sink, if they differ from those of the origins (`task.row_headers`).
        replaces: only from a session window: for each result, the rows of its predecessors in the topic. If the result
            reaches the topic, `task.row_headers` changes that list to the result's own row.
    """

    keys: list[Any] = []
    values: list[Any] = []
    times: list[int] = []
    origins: list[Origin] = []
    watermarks: list[int] | None = None
    unchanged: bool = False
    isolated: bool = False
    headers: list[Headers] | None = None
    replaces: list[list[Bounds]] | None = None

    def __len__(self) -> int:
        return len(self.values)

    def append(self, key: bytes | None, value: Any, time: int, origin: Origin) -> None:
        """Adds an event to columns without `watermarks`."""
        self.keys.append(key)
        self.values.append(value)
        self.times.append(time)
        self.origins.append(origin)

    def select(self, choose: Callable[[list[Any]], list[Any]]) -> Events:
        """The events that a function chooses, in the same way from every column."""
        watermarks = self.watermarks and choose(self.watermarks)
        columns = choose(self.keys), choose(self.values), choose(self.times), choose(self.origins)
        return Events(*columns, watermarks, self.unchanged, self.isolated)

    def take(self, indexes: Sequence[int]) -> Events:
        """The events at the indexes, which may repeat."""
        return self.select(lambda column: [column[index] for index in indexes])

    def slice(self, first: int, end: int) -> Events:
        """The events from an index to before another."""
        return self if first == 0 and end >= len(self) else self.select(lambda column: column[first:end])

    def with_values(self, values: list[Any]) -> Events:
        """The same events with other values."""
        return Events(self.keys, values, self.times, self.origins, self.watermarks, isolated=self.isolated)

    def where(self, test: Callable[[Origin], object]) -> Events:
        """Returns the events whose origins pass a test."""
        indexes = [index for index, origin in enumerate(self.origins) if test(origin)]
        return self if len(indexes) == len(self) else self.take(indexes)

    def is_future(self, index: int) -> bool:
        """Returns whether an event's time was more than `future` ahead of the broker's clock at its arrival."""
        return self.watermarks is not None and self.watermarks[index] == END_OF_TIME

    def origin_to_store(self, index: int, packed: bytes) -> Origin:
        """Returns the origin of an event that is to wait in the state, with its packed value and its watermark."""
        mark = self.watermarks[index] if self.watermarks else NO_TIME
        number = crc32(self.keys[index])
        return msgspec.structs.replace(self.origins[index], value=packed, packed=True, number=number, watermark=mark)

    def timestamps(self) -> list[int]:
        """Returns the timestamps that the events have for topics and functions."""
        rows = zip(self.times, self.origins, strict=True)
        return [time if origin.stamp is None else origin.stamp for time, origin in rows]

    def records(self) -> list[Record]:
        """The events for a function whose parameter is typed `Record`."""
        return [
            Record(
                origin.topic,
                origin.partition,
                origin.offset,
                time,
                None if key == NULL_KEY else key,
                value,
                origin.headers,
                origin.append_time or None,
            )
            for origin, time, key, value in zip(self.origins, self.timestamps(), self.keys, self.values, strict=True)
        ]


class EventsFailed(Exception):
    """Events could not be processed. The task undoes all work since its last commit."""

    def __init__(self, errors: dict[Origin, Exception]) -> None:
        self.errors = errors


def apply(function: Callable[[Any], Any], arguments: Iterable[Any], origins: Sequence[Origin]) -> list[Any]:
    """Calls a function with each argument. Raises `EventsFailed` for the origin of the first call that raises."""
    results = []
    for argument in arguments:  # not `map`, which would take a function's StopIteration for the end
        try:
            results.append(function(argument))
        except Exception as error:
            raise EventsFailed({origins[len(results)]: error}) from error
    return results
