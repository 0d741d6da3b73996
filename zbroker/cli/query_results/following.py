"""Shows each new result of `zbroker query --follow`.

A `Follower` runs the query again whenever its topics change. This module only displays the results. A terminal is
redrawn, which would wipe earlier notes off the screen, so these are printed again below each table.
"""

from __future__ import annotations

import contextlib
import shutil
import time

import click
import duckdb

from zbroker.base.text import format_count
from zbroker.cli import terminal
from zbroker.cli.query_results import query_output
from zbroker.cli.query_results.interruption import run_interruptibly
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.data.queries.session import MEMORY_BYTES, explaining_errors
from zbroker.data.views.cache import Cache
from zbroker.data.views.definition import Definition
from zbroker.data.views.feeds import Feeds
from zbroker.data.views.follow import Follower

OTHER_LINES = 4
"""The lines of a terminal that the table's head, the summary and the cursor take."""


def follow_query(
    definition: Definition, servers: str, timeout: float, memory: int | None, *, as_csv: bool, as_json: bool
) -> None:
    """Redraws a terminal, or writes one result after the other with an empty line between them, until Ctrl-C."""
    redraws = terminal.on_terminal() and not (as_csv or as_json)
    write = query_output.write_csv if as_csv else query_output.write_json if as_json else query_output.write_table
    notes: list[str] = []

    def note(text: str) -> None:
        terminal.print_error(text, kind="note")
        if redraws and not text.startswith("waiting"):
            notes.append(text)

    def show_results() -> None:
        for number, result in enumerate(follower.results()):
            with explaining_errors():
                if redraws:
                    _redraw(result, notes)
                    continue
                if number:
                    click.echo()
                write(result, lambda: None)

    with (
        StreamsClient(servers, timeout) as client,
        contextlib.closing(Cache(memory or MEMORY_BYTES, reads_files=True)) as cache,
        contextlib.suppress(KeyboardInterrupt),
    ):
        follower = Follower(Feeds(cache, client, note), definition, note)
        run_interruptibly(show_results, follower.stop)


def _redraw(result: duckdb.DuckDBPyRelation, notes: list[str]) -> None:
    """Shows as many of the first rows as fit on the screen."""
    [(count,)] = result.count("*").fetchall()
    shown = min(count, max(1, shutil.get_terminal_size().lines - OTHER_LINES - 2 * len(notes)))
    query_output.write_table(result.limit(shown), click.clear)
    for text in notes:
        terminal.print_error(text, kind="note")
    rows = format_count(count, "row") if shown == count else f"the first {shown} of {count:,} rows"
    terminal.print_info(f"{rows}, changed at {time.strftime('%H:%M:%S')}; Ctrl-C stops")
