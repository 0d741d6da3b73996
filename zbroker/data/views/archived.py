"""Starts a topic's copy with all that a query reads from the archive and the log."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.periods import ALWAYS, EARLIEST
from zbroker.data.archive.folders import TopicArchive
from zbroker.data.archive.gaps import describe_gaps
from zbroker.data.queries.checked_files import CheckedFiles
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.replaced_rows import have_removable_rows, newest_files_have
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.session import connect, explaining_errors, open_archive
from zbroker.data.queries.topic_table import Selection, TableLoader, load_tables
from zbroker.data.queries.views import of_period, select_stored
from zbroker.data.views.cache import Cache
from zbroker.data.views.topic_copy import TopicCopy
from zbroker.errors import NotReady
from zbroker.formats.row_versions import ROW_HEADER
from zbroker.protocol import messages

ROWS_AT_ONCE = 50_000


class Archived(NamedTuple):
    """A copy that the log continues.

    Attributes:
        ends: by partition, the next offset and its generation.
        complete_from: the time from which no record is missing.
    """

    copy: TopicCopy
    ends: dict[int, tuple[int, int]]
    complete_from: int


def copy_archived(
    cache: Cache,
    client: BatchClient,
    topic: messages.Topic,
    location: str,
    since: int,
    *,
    raw: bool,
    note: Callable[[str], None],
    on_progress: Callable[[], None],
) -> Archived:
    """Returns a copy with a topic's records from a time on. The cache reads no files, so another database does."""
    files = TopicArchive(open_archive(location), topic.name)
    selection = Selection(None if since == EARLIEST else since)
    checked_files = CheckedFiles()
    with (
        tempfile.TemporaryDirectory(dir=cache.folder) as folder,
        contextlib.closing(connect(Path(folder), cache.memory, checked_files)) as connection,
        explaining_errors(),
    ):
        scope = Scope([], topic.name, Expressions(connection), is_fetched_now=True)
        loader = TableLoader(topic.name, client, files, selection, scope, Path(folder), lambda *_: on_progress())
        [table] = load_tables(client, [loader])
        if not table.is_live:  # a part of a period must not replace its rows
            raise NotReady(f"the cluster does not answer for all partitions of {topic.name}")
        for text in (*table.notes, *describe_gaps(topic.name, table.gaps)):
            note(text)
        table.has_rows |= table.layout.has_rows or newest_files_have(files, table.archived, ROW_HEADER)
        table.has_removable_rows |= table.has_rows and have_removable_rows(files, table.archived)
        rows = select_stored(connection, checked_files, table, files, selection, ALWAYS)
        if not table.has_removable_rows:
            rows = of_period(rows, selection.period)
        copy = TopicCopy(cache, topic, raw=raw, table=table)
        try:
            for batch in connection.sql(rows).to_arrow_reader(ROWS_AT_ONCE):
                part = pa.Table.from_batches([batch])
                copy.add_table(part.cast(table.layout.schema(raw=True)))
                on_progress()
        except BaseException:
            copy.drop()
            raise
    ends = {number: (log.end, log.generation.number) for number, log in loader.logs.items()}
    return Archived(copy, ends, max(log.complete_from() for log in loader.logs.values()))
