"""`zbroker query`: SQL over topics and their archive."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click

from zbroker.base.extras import missing_extra
from zbroker.base.units import parse_size
from zbroker.cli import terminal
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath, ParsedText, check_exclusive, check_output_file, client_options, read_time
from zbroker.cli.query_results.interruption import run_interruptibly
from zbroker.data.archive.locations import check_location
from zbroker.errors import InvalidRequest
from zbroker.formats.zones import parse_zone

PLOT_SUFFIXES = (".png", ".svg", ".pdf")


@click.command(
    epilog=epilog(
        'zbroker query "select _key, avg(celsius) from readings group by _key" --from -1h',
        "zbroker query \"select * from readings where _timestamp::date = '2026-03-03'\" --archive /mnt/nas/plant --csv",
        'zbroker query "select _timestamp, _key, celsius from readings" --from -7d --plot week.png',
        'zbroker query "select _key, max(celsius) from readings group by all" --from -15m --follow',
        'zbroker query "describe readings"',
    )
)
@click.argument("sql")
@click.option(
    "--archive",
    metavar="FOLDER",
    type=ParsedText(lambda text: text and check_location(text)),
    envvar="ZBROKER_ARCHIVE",
    show_envvar=True,
    help="Also read the files that a bridge to parquet: has written to this folder or S3 URL.",
)
@click.option("--from", "start", metavar="TIME", help="Only records from this time on, such as 2026-03-03 or -1h.")
@click.option("--until", metavar="TIME", help="Only records before this time.")
@click.option(
    "--time-zone",
    metavar="ZONE",
    help="Read and show times in this zone: a name such as Europe/Berlin, or an offset such as +05:30.  "
    "[default: local]",
)
@click.option(
    "--all-versions",
    is_flag=True,
    help="Also show replaced records: a compacted key's older values, and a window's results before a correction.",
)
@click.option("--verify", is_flag=True, help="First read all of the topics' files, and fail if one is damaged.")
@click.option(
    "--memory",
    metavar="SIZE",
    type=ParsedText(parse_size),
    help="Use temporary files above this much memory.  [default: 512MiB]",
)
@click.option("--follow", is_flag=True, help="Show the result again whenever it changes, until Ctrl-C.")
@click.option("--csv", "as_csv", is_flag=True, help="Write CSV.")
@click.option("--json", "as_json", is_flag=True, help="Write a JSON object for each row.")
@click.option(
    "--parquet", metavar="FILE", type=LocalPath(dir_okay=False, readable=False), help="Write this Parquet file."
)
@click.option(
    "--plot",
    metavar="FILE",
    type=LocalPath(dir_okay=False, readable=False),
    help="Draw the result in this .png, .svg or .pdf file. The first column is the x axis, and each numeric column "
    "and key gets a line.",
)
@client_options
def query(
    sql: str,
    archive: str | None,
    start: str | None,
    until: str | None,
    time_zone: str | None,
    all_versions: bool,
    verify: bool,
    memory: int | None,
    follow: bool,
    as_csv: bool,
    as_json: bool,
    parquet: Path | None,
    plot: Path | None,
    servers: str,
    timeout: float,
) -> None:
    """Run SQL over topics and their archive.

    Each topic is a table, with the columns _key, _timestamp, _partition and _offset, and a column for each field of
    its JSON values. SQL is one query in DuckDB's dialect, or - to read it from standard input.
    """
    from zbroker.data.queries.query import check_extra

    check_exclusive(csv=as_csv, json=as_json, parquet=parquet, plot=plot)
    for name, value in {
        "until": until,
        "all-versions": all_versions,
        "verify": verify,
        "parquet": parquet,
        "plot": plot,
    }.items():
        check_exclusive(follow=follow, **{name: value})
    if parquet is not None:
        check_output_file("--parquet", parquet)
    if plot is not None:
        _check_plot(plot)
    since = read_time("--from", start, time_zone)
    before = read_time("--until", until, time_zone)
    check_extra()
    terminal.log_to_stderr()
    if sql == "-":
        sql = read_sql()
    if follow:
        from zbroker.cli.query_results.following import follow_query
        from zbroker.data.views.definition import Definition

        first = "" if since is None else start or ""
        definition = Definition(sql, start=first, time_zone=time_zone or "", archive=archive or "")
        with printing_long_errors():
            follow_query(definition, servers, timeout, memory, as_csv=as_csv, as_json=as_json)
        return

    from zbroker.cli.query_results import query_output, query_plot
    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.data.queries.session import QuerySession, explaining_errors
    from zbroker.data.queries.topic_table import Selection

    with printing_long_errors(), contextlib.ExitStack() as stack:
        bar = stack.enter_context(contextlib.ExitStack())
        show_progress = bar.enter_context(terminal.progress_bar())
        session = QuerySession(
            archive or None,
            Selection(since, before, all_versions, verify, is_recent=(start or "").startswith("-")),
            time_zone=time_zone,
            memory=memory,
            note=partial(terminal.print_error, kind="note"),
            on_progress=show_progress,
        )
        stack.callback(session.close)
        with BatchClient(servers, timeout) as client:
            result = session.run(client, sql, is_fetched_now=True, keeps_variants=as_json)
        show_progress("running the query", 0, None)
        if parquet is not None:
            write = partial(query_output.write_parquet, result, parquet, session.sent_columns, session.part_bytes)
        elif plot is not None:
            note = partial(terminal.print_error, kind="note")
            write = partial(query_plot.write_plot, result, plot, parse_zone(time_zone or "local"), note)
        elif as_csv:
            write = partial(query_output.write_csv, result, bar.close, session.part_bytes)
        elif as_json:
            write = partial(query_output.write_json, result, bar.close, session.part_bytes)
        else:
            write = partial(query_output.write_table, result, bar.close, session.part_bytes)
        with explaining_errors():
            run_interruptibly(write, session.connection.interrupt)
        if sys.stderr.isatty():
            bar.close()
            run_interruptibly(lambda: terminal.print_info(session.find_basis().summary), session.connection.interrupt)


@contextlib.contextmanager
def printing_long_errors() -> Iterator[None]:
    """Prints an SQL error's further lines indented, so that text from a record cannot pass for a message of its own."""
    try:
        yield
    except InvalidRequest as error:
        first, *others = str(error).split("\n")
        if not others:
            raise
        terminal.print_error(first)
        terminal.print_stderr("\n".join(f"  {line}" for line in others))
        raise click.exceptions.Exit(1) from error


def _check_plot(path: Path) -> None:
    check_output_file("--plot", path)
    if path.suffix.lower() not in PLOT_SUFFIXES:
        raise click.BadParameter(f"found {str(path)!r}, expected a .png, .svg or .pdf file", param_hint="'--plot'")
    if importlib.util.find_spec("matplotlib") is None:
        raise click.ClickException(missing_extra("--plot", "plot"))


def read_sql() -> str:
    """Returns standard input as text, however an editor has saved it."""
    from zbroker.formats.file_text import read_text
    from zbroker.formats.rows import BadInput

    try:
        return "".join(read_text(filter(None, [sys.stdin.buffer.read()]), None, lambda _note: None))
    except BadInput:
        raise click.ClickException("the SQL on standard input is not in UTF-8; save it in that encoding") from None
