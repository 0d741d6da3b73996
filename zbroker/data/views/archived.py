"""Fills a topic's copy with what a query reads from the archive and the log, a period at a time.

The cache reads no files, so another database does. It stays open between the slices of a period.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import duckdb
import pyarrow as pa

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.data.archive.folders import TopicArchive
from zbroker.data.archive.gaps import describe_gaps
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.replaced_rows import have_removable_rows, newest_files_have
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.session import connect, explaining_errors, open_archive
from zbroker.data.queries.topic_table import Selection, TableLoader, TopicTable, load_tables
from zbroker.data.queries.views import of_period, select_stored
from zbroker.data.views.cache import Cache
from zbroker.data.views.topic_copy import TopicCopy
from zbroker.errors import NotReady
from zbroker.formats.row_versions import ROW_HEADER
from zbroker.protocol import messages

ROWS_AT_ONCE = 50_000

Ends = dict[int, tuple[int, int]]
"""By partition, the next offset and its generation."""


class ArchiveChanged(Exception):
    """An earlier period's columns or generations do not fit the copy, which has to be begun again."""


@dataclass
class _Source:
    """The records of a period, as a query sees them.

    Attributes:
        resources: closes the connection, and removes its files.
        rows: the query for the records.
        complete_from: the time from which no record is missing.
    """

    resources: contextlib.ExitStack
    connection: duckdb.DuckDBPyConnection
    table: TopicTable
    rows: str
    ends: Ends
    complete_from: int


@dataclass
class _Load:
    """A period that is being copied.

    Attributes:
        since: the time from which the copy has every record afterwards.
        missing: how many rows are still to come.
    """

    resources: contextlib.ExitStack
    parts: Iterator[pa.Table]
    since: int
    missing: int


class ArchiveBackfill:
    """The older records of a topic with an archive. It creates the copy, whose columns are the archive's.

    Args:
        since: the start of the first period.
        on_progress: is called after each piece.

    Attributes:
        since: the time from which the copy has every record before those that the feed copies.
        ends: where the feed continues.
        complete_from: the time from which neither the archive nor the log has lost a record.
    """

    def __init__(
        self,
        cache: Cache,
        client: BatchClient,
        topic: messages.Topic,
        location: str,
        since: int,
        *,
        raw: bool,
        note: Callable[[str], None],
        on_progress: Callable[[], None],
    ) -> None:
        self.since = LATEST
        self._cache = cache
        self._client = client
        self._name = topic.name
        self._location = location
        self._note = note
        self._on_progress = on_progress
        self._load: _Load | None = None
        self._copied_rows = 0
        source = self._open(Period(since))
        self.ends = source.ends
        self.complete_from = source.complete_from
        with source.resources:
            self.copy = TopicCopy(cache, topic, raw=raw, table=source.table)
            try:
                self._load = _start(source, since, {number: end for number, (end, _) in self.ends.items()})
            except BaseException:
                self.copy.drop()
                raise

    def progress(self, positions: Mapping[int, int]) -> tuple[int, int]:
        """Returns how many records before some offsets are copied, and of how many."""
        copied = self._copied_rows + sum(positions[number] - end for number, (end, _) in self.ends.items())
        return copied, copied + (self._load.missing if self._load else 0)

    def trim(self, since: int, _positions: Mapping[int, int]) -> None:
        """Notes that the copy has lost its records before a time."""
        if since >= self.since:
            self.close()
            self.since = since
        elif self._load is not None:
            self._load.since = max(self._load.since, since)

    def extend(self, since: int, deadline: float, positions: Mapping[int, int]) -> None:
        """Copies records from a time on, until a monotonic time has passed. A period that was begun comes first.

        Args:
            positions: the offsets from which the feed copies every record.

        Raises:
            ArchiveChanged: see there.
        """
        load = self._load = self._load or self._begin(Period(since, self.since), positions)
        try:
            with explaining_errors():
                for part in load.parts:
                    self.copy.add_table(part)
                    self._copied_rows += len(part)
                    load.missing -= len(part)
                    self._on_progress()
                    if load.missing and time.monotonic() > deadline:
                        return
        except BaseException:
            self.close()
            raise
        self.since = load.since
        self.close()

    def close(self) -> None:
        """Gives up the period that is being copied."""
        if self._load is not None:
            self._load.resources.close()
            self._load = None

    def _begin(self, period: Period, positions: Mapping[int, int]) -> _Load:
        source = self._open(period)
        with source.resources:
            for number, position in positions.items():
                end, generation = source.ends.get(number, (0, 0))
                if generation != self.ends.get(number, (0, 1))[1]:
                    raise ArchiveChanged
                if end < position:  # a new leader does not know the end yet
                    raise NotReady(f"{self._name}/{number} cannot be read from offset {end} yet")
            _take_over(self.copy.table, source.table)
            self.copy.remove_period(period)  # late records from the log, and the rows of an attempt that has failed
            return _start(source, period.since, positions)

    def _open(self, period: Period) -> _Source:
        name = self._name
        files = TopicArchive(open_archive(self._location), name)
        since = None if period.since == EARLIEST else period.since
        until = None if period.until == LATEST else period.until
        selection = Selection(since, until)
        columns = ColumnFolder()
        checked_files = columns.files
        with contextlib.ExitStack() as stack, explaining_errors():
            stack.callback(columns.close)
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self._cache.folder)))
            connection = stack.enter_context(contextlib.closing(connect(folder, self._cache.memory, checked_files)))
            scope = Scope([], name, Expressions(connection), is_fetched_now=True)
            loader = TableLoader(name, self._client, files, selection, scope, columns, lambda *_: self._on_progress())
            [table] = load_tables(self._client, [loader])
            if not table.is_live:  # a part of a period must not replace its rows
                raise NotReady(f"the cluster does not answer for all partitions of {name}")
            for text in (*table.notes, *describe_gaps(name, table.gaps)):
                self._note(text)
            table.has_rows |= table.layout.has_rows or newest_files_have(files, table.archived, ROW_HEADER)
            table.has_removable_rows |= table.has_rows and have_removable_rows(files, table.archived)
            rows = of_period(select_stored(connection, checked_files, table, files, selection, ALWAYS), period)
            ends = {number: (log.end, log.generation.number) for number, log in loader.logs.items()}
            complete_from = max(log.complete_from() for log in loader.logs.values())
            return _Source(stack.pop_all(), connection, table, rows, ends, complete_from)


def _start(source: _Source, since: int, positions: Mapping[int, int]) -> _Load:
    """Returns the load of a source's records before some offsets. It takes over the source's resources."""
    is_left_to_feed = " or ".join(
        f"(_partition = {number} and _generation = {generation} and _offset >= {positions.get(number, 0)})"
        for number, (_, generation) in source.ends.items()
    )
    schema = source.table.layout.schema(raw=True)
    with explaining_errors():
        rows = source.connection.sql(f"select * from ({source.rows}) where not ({is_left_to_feed})")
        count = len(rows)
        batches = rows.to_arrow_reader(ROWS_AT_ONCE)
    parts = (pa.Table.from_batches([batch]).cast(schema) for batch in batches)
    return _Load(source.resources.pop_all(), parts, since, count)


def _take_over(table: TopicTable, earlier: TopicTable) -> None:
    """Adds to a copy's table what a query has found out about an earlier period. Raises `ArchiveChanged`."""
    layout = table.layout.extended({column.field: column.type for column in earlier.layout.columns})
    if layout.arrival != earlier.layout.arrival or not set(layout.columns).issuperset(earlier.layout.columns):
        raise ArchiveChanged
    table.layout = layout
    table.archived = earlier.archived
    table.misfits |= earlier.misfits
    table.corrections |= earlier.corrections
    table.null_fields |= earlier.null_fields
    table.has_rows |= earlier.has_rows
    table.has_removable_rows |= earlier.has_removable_rows
    table.is_table |= earlier.is_table
    table.foreign_format = table.foreign_format or earlier.foreign_format
    if earlier.part_bytes is not None:
        table.part_bytes = max(table.part_bytes or 0, earlier.part_bytes)
