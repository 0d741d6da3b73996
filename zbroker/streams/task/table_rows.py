"""Writes an app's results as the rows of a table, and reads such a table's records as updates of rows.

A *table* is a topic that `.to_table()` writes. Each record is a version of a *row*, and has the row's id in a header
(`formats.row_versions`). A newer version replaces the older one, and a *withdrawal* removes the row. The table's *kind*
says what a row stands for, such as a key or a key's window.

`TableWriter` is the last step of such a pipeline, and makes these records. `TableReader` serves a pipeline that
aggregates such a topic. It marks the records as updates and withdrawals, so that the aggregate replaces a row's earlier
version. For example, the table has the total 5 for the key `a`, and then 7. A sum over the table has to be 7, and would
be 12 if each record counted.

Whether another app's topic has versions of rows shows only in its records. So the reader also reports a *flaw* if they
reach a step that cannot replace them, and whose results would so be wrong (`flaws`).

The reader has one further job, since it also turns records into withdrawals: it lets a tombstone in a compacted topic
clear its key's alarm.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile

import msgspec

from zbroker.client.records import Headers
from zbroker.formats.decimals import decimal_headers
from zbroker.formats.row_versions import (
    FAILED_HEADER,
    KEYS,
    ROW_HEADER,
    TABLE_HEADER,
    UPDATE_HEADER,
    key_row,
    replaced_in,
    replaces_header,
    row_in,
)
from zbroker.streams.events import Events, Origin
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.row_ids import total_name
from zbroker.streams.step_graph import (
    USE_VIEW,
    can_read_rows,
    clears_alarm,
    hides_rows,
    is_aggregated,
    later_steps,
    taker_of,
)
from zbroker.streams.task.clock_names import parse_clock_name
from zbroker.streams.task.flaws import HIDDEN_ROWS, JOINED_ROWS, joined_table, refusal
from zbroker.streams.task.progress import Progress, failure
from zbroker.streams.task.row_headers import REPLACED_MAX, step_name
from zbroker.streams.task.update_rules import former_rule
from zbroker.streams.topology import Stage, StageInput

PLAIN_UPDATES = (
    "an aggregate counts the updates in topic {topic} as separate records, as it must those from .to(); write the "
    "results to a new topic with .to_table(), read that topic, and reset this pipeline"
)
NO_ROWS = (
    "topic {topic} has results that replace each other, and a window or an aggregate with ttl= treats each as a "
    "separate record; read a table with an aggregate that has neither, add the window to the writing stream, or "
) + USE_VIEW
COMPACTED = (
    "topic {topic} is compacted, and an aggregate over app.stream() counts replaced versions and misses deletions; to "
    'use only present rows, aggregate app.table("{topic}").rows() without a window and run with --afresh, or '
) + USE_VIEW


class TableWriter:
    """The end of a pipeline with `.to_table()`.

    A withdrawal waits for the results that follow it in the transaction, and is written only if its row is not among
    them. So readers do not see a corrected row vanish for a moment. No withdrawal waits beyond `end_transaction`. The
    writer stores no state, so it also withdraws a row that was never written because a filter had dropped it.
    """

    def __init__(self, kind: bytes, sink: Callable[[Events], None]) -> None:
        self._kind = kind
        self._sink = sink
        self._withdrawn: dict[bytes, dict[bytes, tuple[int, Origin]]] = {}
        """The time and the origin of each waiting withdrawal, by key and row."""

    def _rows_of(self, events: Events) -> list[bytes]:
        """Returns the id of each event's row. In a table with one row for each key, the id depends only on the key.

        Compaction goes by the key, so the ids then agree with what compaction keeps.
        """
        if self._kind == KEYS:
            return list(map(key_row, events.keys))
        return [origin.row for origin in events.origins]

    def withdraw(self, events: Events) -> None:
        """Takes withdrawals."""
        for key, row, time, origin in zip(
            events.keys, self._rows_of(events), events.times, events.origins, strict=True
        ):
            if row:
                self._withdrawn.setdefault(key, {})[row] = time, origin

    def write(self, events: Events) -> None:
        """Writes versions of rows. Each also removes its key's withdrawn rows, so no reader sees old and new."""
        rows = self._rows_of(events)
        for key, row in zip(events.keys, rows, strict=True):
            self._withdrawn.get(key, {}).pop(row, None)
        headers = []
        for key, row, value in zip(events.keys, rows, events.values, strict=True):
            fits = len(self._withdrawn.get(key, ())) <= REPLACED_MAX
            replaced = list(self._withdrawn.pop(key, ())) if fits else []
            headers.append(self._headers(row, [*replaced, row] if value is None else replaced) + decimal_headers(value))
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
    """Prepares the records of one input partition for the steps that get them. Skip it unless it `is_needed`.

    The *taker* is the first step whose state changes with the input's records. The program's steps decide the flags in
    `__init__`, and each batch's headers show what the topic holds. `convert` then does this:

    - A compacted topic goes to an alarm: its tombstones become withdrawals. Nothing else is checked.
    - A compacted topic with ordinary values goes to an aggregate: the task stops (`COMPACTED`), since the result would
      depend on when compaction has run. A task that began before 0.26 only warns.
    - An app's results go through a function with `State` to an aggregate: a flaw (`HIDDEN_ROWS`).
    - A table's records go to a running aggregate that can undo a row: they become updates and withdrawals. So do all
      records with a key if the program reads the topic as `app.table(...).rows()`. A join with a table on their way is
      a flaw (`JOINED_ROWS`).
    - A table's records go to an aggregate that cannot undo a row, such as a window: a flaw (`NO_ROWS`).
    - Updates from `.to()`, which a reader cannot undo, go to an aggregate such as a sum: a flaw (`PLAIN_UPDATES` or
      `NO_ROWS`).
    - All other records pass unchanged.

    `_on_flaw` decides whether a flaw stops the task. The last two flaws are left to `flaws` if this app writes the
    table or the updates itself.

    Args:
        name: the input's name in this task, such as `orders/3#1`: the partition, and the input's index in the stage.
        counts_updates: whether the task's state is so old that its aggregates have counted each update as a separate
            record. They cannot take those back, so they go on that way, with a warning (`former_rule`).
    """

    def __init__(
        self, stage: Stage, planned: StageInput, name: str, context: Context, progress: Progress, *,
        is_compacted: bool, counts_updates: bool,
    ) -> None:  # fmt: skip
        self._counts_updates = counts_updates
        self._stage = stage
        self._topic = planned.topic
        # Before 0.27, an aggregate with only `last` kept no rows, unless the program had `.rows()`. A task that began
        # then goes on that way.
        self._takes_rows = can_read_rows(stage, planned, keeps_former_last=progress.began_before_0_27)
        """Whether the taker can replace a row's earlier version. Without a taker: whether `.rows()` goes to a table."""
        self._all_rows = self._takes_rows and planned.source is not None and planned.source.is_rows
        """Whether the program reads the topic with `.rows()`, so that even a plain value is its key's row."""
        self._name = name.encode() + b" "
        # `_name` begins the ids of this input's rows. With `.rows()` they may be written to an output table, and must
        # stay the same if a key changes its partition. So only the input's index is taken from `name`.
        if self._all_rows:
            self._name = total_name(step_name(stage, b"%d" % parse_clock_name(name)[1]))
        self._context = context
        self._progress = progress
        taker = taker_of(stage, planned)
        self._needs_rows = self._takes_rows or (taker is not None and taker.aggregates.need_rows)
        """Whether it matters to the steps if the records are versions of rows, even if they cannot replace them."""
        self._may_warn = self._all_rows or (taker is not None and taker.aggregates.need_rows)
        """False if the aggregates are right even when each update counts as a record, as `last` is."""
        self._counts_versions = is_compacted and is_aggregated(stage, planned)
        """Whether an aggregate would count each version of a compacted topic's keys as a record."""
        self._hides_rows = taker is not None and hides_rows(stage, planned.target)
        """Whether a function with `State`, whose results have no row ids, precedes an aggregate that needs those."""
        before_taker = takewhile(
            lambda step: step is not taker, (one.step for _, one in later_steps(stage, planned.target))
        )
        self._joined_table = next(filter(None, map(joined_table, before_taker)), "")
        """The topic of a table that the records are joined with before the taker; empty if there is none."""
        self._clears_alarms = is_compacted and clears_alarm(stage, planned)
        """Whether a tombstone in this input is meant to clear its key's alarm."""
        self.is_needed = self._needs_rows or self._counts_versions or self._hides_rows or self._clears_alarms

    def convert(self, records: Events) -> Events:
        """Returns a batch's records, with those of a table as updates. Reports the flaws that they show."""
        topic, progress = self._topic, self._progress
        if self._clears_alarms:
            return _with_deletions(records, self._name)
        names = _header_names(records)
        are_results = bool(names & {TABLE_HEADER, UPDATE_HEADER})
        # A batch of only tombstones does not show that the topic has ordinary values. It may be an app's table, from
        # which another program has deleted keys without the table's headers.
        if self._counts_versions and not are_results and any(origin.value for origin in records.origins):
            if not progress.may_count_versions:
                raise failure(COMPACTED.format(topic=topic))
            self._context.report_flaw(COMPACTED.format(topic=topic))
        if self._hides_rows and are_results:
            self._on_flaw(HIDDEN_ROWS)
        if not self._needs_rows:
            return records
        are_deletions = topic in progress.read_as_rows and all(origin.value is None for origin in records.origins)
        are_rows = self._all_rows or TABLE_HEADER in names or are_deletions
        if are_rows and self._takes_rows and not self._counts_updates:
            if topic in progress.read_as_records and self._may_warn:
                self._context.report_flaw(PLAIN_UPDATES.format(topic=topic))
            # With `.rows()`, the program itself shows this flaw, so `flaws` has found it before the task began.
            if self._joined_table and not self._all_rows:
                self._on_flaw(JOINED_ROWS.format(table=self._joined_table))
            if topic not in progress.read_as_rows:
                progress.read_as_rows += (topic,)
            return _as_updates(records, self._name, all_rows=self._all_rows)
        pipeline = self._stage.pipeline
        # If this app itself writes these rows or updates, `flaws` has checked writer and readers before the task began.
        is_planned = topic in pipeline.updated_topics or topic in pipeline.tables
        may_be_corrected = ROW_HEADER in names and topic not in pipeline.written_topics
        if TABLE_HEADER in names and self._takes_rows:
            self._context.report_flaw(former_rule(self._stage))
        elif (are_results or may_be_corrected) and self._may_warn and not is_planned:
            self._on_flaw((PLAIN_UPDATES if self._takes_rows else NO_ROWS).format(topic=topic))
        if topic not in progress.read_as_records:
            progress.read_as_records += (topic,)
        return records

    def _on_flaw(self, flaw: str) -> None:
        """Stops a task that has yet to process its first record. Any other task goes on, with a finding."""
        progress, pipeline = self._progress, self._stage.pipeline
        if progress.stops_at_flaws and progress.counts.processed == progress.from_tables and pipeline.must_be_right:
            raise failure(refusal(pipeline, flaw))
        self._context.report_flaw(flaw)


def may_have_rows(records: Events) -> bool:
    """Returns whether `TableReader.convert`, which judges a batch as a whole, may take some records for a table's."""
    return TABLE_HEADER in _header_names(records) or any(origin.value is None for origin in records.origins)


def _header_names(records: Events) -> set[str]:
    """Returns the names of the records' headers. A record that was set aside keeps its headers, and is no result."""
    named = (dict(origin.headers) for origin in records.origins if origin.headers)
    return {name for headers in named if FAILED_HEADER not in headers for name in headers}


def _with_deletions(records: Events, reader: bytes) -> Events:
    """Returns an input's records with its tombstones as withdrawals.

    The program's filters and maps are not called for a withdrawal, so they can neither drop it nor fail on it.
    """
    if not any(origin.value is None for origin in records.origins):
        return records
    origins = [
        msgspec.structs.replace(origin, row=reader + key_row(origin.key), withdraws=True)
        if origin.value is None and origin.key is not None
        else origin
        for origin in records.origins
    ]
    return msgspec.structs.replace(records, origins=origins)


def _as_updates(records: Events, reader: bytes, *, all_rows: bool) -> Events:
    """Returns an input's records with those of a table as updates, each behind the withdrawals that it carries.

    Args:
        reader: tells the rows of this input from those of other inputs.
        all_rows: whether a value without a table's headers is a version of its key's row.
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
        elif origin.value is None and origin.key is not None:  # another program has deleted the key
            made = [msgspec.structs.replace(origin, row=reader + key_row(origin.key), withdraws=True)]
        elif all_rows and origin.key is not None:
            made = [msgspec.structs.replace(origin, row=reader + key_row(origin.key), corrects=True)]
        indexes += [index] * len(made)
        origins += made
    return msgspec.structs.replace(records.take(indexes), origins=origins)
