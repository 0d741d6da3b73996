"""Writes the records of a table, and reads them as updates. `formats.row_versions` has their headers."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

import msgspec

from zbroker.client.records import Headers
from zbroker.formats.row_versions import (
    KEYS,
    ROW_HEADER,
    TABLE_HEADER,
    UPDATE_HEADER,
    replaced_in,
    replaces_header,
    row_in,
)
from zbroker.streams.events import Events, Origin
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.row_ids import key_name
from zbroker.streams.task.row_headers import REPLACED_MAX
from zbroker.streams.task.update_rules import ROWS_FORMAT, former_rule
from zbroker.streams.topology import Stage

PLAIN_UPDATES = (
    "topic {topic} has updates of totals from .to(), and an aggregate treats each as a separate record; write the "
    "totals to a new topic with .to_table(), and read that topic"
)


class TableWriter:
    """The end of a pipeline with `.to_table()`.

    A withdrawal waits for the results that follow it, and is written only if its row is not among them. The writer has
    no state, so it also withdraws a row whose earlier version a filter had dropped.
    """

    def __init__(self, kind: bytes, sink: Callable[[Events], None]) -> None:
        self._kind = kind
        self._sink = sink
        self._withdrawn: dict[bytes, dict[bytes, tuple[int, Origin]]] = {}
        """The time and the origin of each waiting withdrawal, by key and row."""

    def _rows_of(self, events: Events) -> list[bytes]:
        """Returns the ids of rows. With one row for each key, an id must mean what compaction makes of it."""
        if self._kind == KEYS:
            return [b"key-" + key_name(key) for key in events.keys]
        return [origin.row for origin in events.origins]

    def withdraw(self, events: Events) -> None:
        """Takes withdrawals."""
        for key, row, time, origin in zip(
            events.keys, self._rows_of(events), events.times, events.origins, strict=True
        ):
            if row:
                self._withdrawn.setdefault(key, {})[row] = time, origin

    def write(self, events: Events) -> None:
        """Writes versions of rows. Each also removes its key's withdrawn rows, so that no reader sees both."""
        rows = self._rows_of(events)
        for key, row in zip(events.keys, rows, strict=True):
            self._withdrawn.get(key, {}).pop(row, None)
        headers = []
        for key, row, value in zip(events.keys, rows, events.values, strict=True):
            fits = len(self._withdrawn.get(key, ())) <= REPLACED_MAX
            replaced = list(self._withdrawn.pop(key, ())) if fits else []
            headers.append(self._headers(row, [*replaced, row] if value is None else replaced))
        self._write_withdrawals([key for key in dict.fromkeys(events.keys) if key in self._withdrawn])
        self._sink(msgspec.structs.replace(events, headers=headers))

    def end_transaction(self) -> None:
        """Writes the withdrawals that still wait."""
        self._write_withdrawals(list(self._withdrawn))

    def _write_withdrawals(self, keys: list[bytes]) -> None:
        records = Events()
        records.headers = []
        for key in keys:
            for row, (time, origin) in self._withdrawn.pop(key).items():
                records.append(key, None, time, origin)
                records.headers.append(self._headers(row, [row]))
        if records.values:
            self._sink(records)

    def _headers(self, row: bytes, replaced: list[bytes]) -> Headers:
        if not row:  # an earlier program with `.to()` has sent it to this stage
            return ()
        return (ROW_HEADER, row), replaces_header(replaced), (TABLE_HEADER, self._kind)


class TableReader:
    """Prepares the records of one input partition for a running aggregate."""

    def __init__(self, stage: Stage, name: str, context: Context) -> None:
        self._stage = stage
        self._name = name.encode() + b" "
        self._context = context
        self._has_plain_records = False

    def convert(self, records: Events) -> Events:
        """Returns a batch's records, with those of a table as updates. Warns of updates that have no row."""
        topic = records.origins[0].topic
        names = {name for headers in filter(None, map(attrgetter("headers"), records.origins)) for name, _ in headers}
        if TABLE_HEADER not in names:
            self._has_plain_records = True
            if UPDATE_HEADER in names and topic not in self._stage.pipeline.updated_topics:
                self._context.warn(PLAIN_UPDATES.format(topic=topic))
            return records
        if self._context.first_format < ROWS_FORMAT:
            self._context.warn(former_rule(self._stage))
            return records
        if self._has_plain_records:  # versions before 0.15.0 did not mark updates
            self._context.warn(PLAIN_UPDATES.format(topic=topic))
        return _as_updates(records, self._name)


def _as_updates(records: Events, reader: bytes) -> Events:
    """Returns an input's records with those of a table as updates, each behind the withdrawals that it carries.

    Args:
        reader: tells the rows of this input from those of other inputs.
    """
    indexes, origins = [], []
    for index, origin in enumerate(records.origins):
        row = row_in(origin.headers) if TABLE_HEADER in dict(origin.headers) else None
        made = [origin]
        if row is not None:
            removed = replaced_in(origin.headers)
            made = [msgspec.structs.replace(origin, value=None, row=reader + one, withdraws=True) for one in removed]
            if row not in removed:
                made.append(msgspec.structs.replace(origin, row=reader + row, corrects=True))
        indexes += [index] * len(made)
        origins += made
    return msgspec.structs.replace(records.take(indexes), origins=origins)
