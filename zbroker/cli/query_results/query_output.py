"""Writes the result of `zbroker query`, in memory that does not grow with the result.

DuckDB turns the values into text, so that each of its types is shown, and times are in the query's zone.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import duckdb

from zbroker.base.text import escape_text
from zbroker.cli import terminal
from zbroker.data.queries.json_rows import json_row, with_quoted_nan
from zbroker.data.queries.statement import identifier, literal
from zbroker.formats.csv_output import text_cell
from zbroker.formats.escapes import escape_json
from zbroker.formats.parquet_query_rows import SENT_COLUMNS

ROWS_AT_ONCE = 2048
GROUP_ROWS = 122_880
"""DuckDB's default for a row group."""
TABLE_ROWS_MAX = 1000
"""A table's rows have to be in memory, since all of them decide how wide a column is."""
PART_BYTES_AT_ONCE = 8 << 20
"""Fewer rows are taken at a time if they have more than this of messages' further parts."""

_NUMBERS = ("TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT", "FLOAT", "DOUBLE", "DECIMAL")


def _rows_at_once(result: duckdb.DuckDBPyRelation, part_bytes: int, most: int = ROWS_AT_ONCE) -> int:
    """Returns how many rows fit into memory together, if each binary row may have `part_bytes`."""
    if not part_bytes or not any("BLOB" in str(kind) for kind in result.types):
        return most
    return max(1, min(most, PART_BYTES_AT_ONCE // part_bytes))


def write_table(result: duckdb.DuckDBPyRelation, before_output: Callable[[], None], part_bytes: int = 0) -> None:
    """Writes a table for people. A long result becomes several tables."""
    names = [escape_text(name) for name in result.columns]
    numbers = list(itertools.compress(names, are_numbers(result)))
    size = _rows_at_once(result, part_bytes, TABLE_ROWS_MAX)
    for rows in _filled(_pages(_as_texts(result), size, before_output), size):
        cells = [["NULL" if cell is None else cell for cell in row] for row in rows]
        terminal.print_table(names, cells, numbers=numbers)


def write_csv(result: duckdb.DuckDBPyRelation, before_output: Callable[[], None], part_bytes: int = 0) -> None:
    """Writes CSV that a spreadsheet can open safely, as `consume --csv` does."""
    as_cell = _terminal_cell if terminal.on_terminal() else text_cell
    converters = [str if is_number else as_cell for is_number in are_numbers(result)]
    header = ",".join(map(as_cell, result.columns))
    if terminal.is_output_a_new_file():
        header = "\ufeff" + header
    lines = [header]
    for rows in _pages(_as_texts(result), _rows_at_once(result, part_bytes), before_output):
        for row in rows:
            pairs = zip(converters, row, strict=True)
            line = ",".join("" if cell is None else convert(cell) for convert, cell in pairs)
            lines.append(line or '""')  # readers skip a blank line
        terminal.write("".join(f"{line}\n" for line in lines).encode(), [])
        lines = []


def write_json(result: duckdb.DuckDBPyRelation, before_output: Callable[[], None], part_bytes: int = 0) -> None:
    """Writes JSON Lines. JSON has no NaN and no infinity, so these are strings."""
    lines = result.project(json_row(result))
    for rows in _pages(lines, _rows_at_once(result, part_bytes), before_output):
        terminal.write(b"".join(escape_json(with_quoted_nan(line).encode()) + b"\n" for (line,) in rows), [])


def write_parquet(result: duckdb.DuckDBPyRelation, path: Path, sent_columns: list[str], part_bytes: int = 0) -> None:
    """Writes a file, which replaces an older file only when it is whole.

    Args:
        sent_columns: named in the file, so that a load can tell a number among texts from one that was cast to text.
    """
    size = _rows_at_once(result, part_bytes, GROUP_ROWS)
    footer = f"{{{literal(SENT_COLUMNS)}: {literal(json.dumps(sent_columns))}}}"
    with replacing(path) as unfinished:
        options = f"format parquet, compression zstd, row_group_size {size}, kv_metadata {footer}"
        result.query("zb__output", f"copy zb__output to {literal(str(unfinished))} ({options})")


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yields a temporary path, whose file replaces `path` if the block succeeds."""
    path = path.resolve()  # a symbolic link stays, and its target is replaced
    unfinished = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        yield unfinished
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)


def _terminal_cell(text: str) -> str:
    return text_cell(escape_text(text))


def are_numbers(result: duckdb.DuckDBPyRelation) -> list[bool]:
    """Returns for each column whether it is numeric."""
    names = [str(kind).removeprefix("U") for kind in result.types]
    return [name.startswith(_NUMBERS) and not name.endswith("]") for name in names]


def _as_texts(result: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
    numbers = range(1, len(result.columns) + 1)
    return result.project(", ".join(f"#{number}::varchar as {identifier(str(number))}" for number in numbers))


def _filled(pages: Iterator[list[Any]], size: int) -> Iterator[list[Any]]:
    """Yields the rows in full lists, and at least one list. DuckDB's threads each end with a short batch."""
    rows = itertools.chain.from_iterable(pages)
    yield list(itertools.islice(rows, size))
    while page := list(itertools.islice(rows, size)):
        yield page


def _pages(result: duckdb.DuckDBPyRelation, size: int, before_output: Callable[[], None]) -> Iterator[list[Any]]:
    """Yields the rows in lists, and at least one list. Only a reader of Arrow gets them while the query runs."""
    is_empty = True
    try:
        for batch in result.to_arrow_reader(size):
            is_empty = False
            before_output()
            yield list(zip(*(column.to_pylist() for column in batch.columns), strict=True))
    except OSError as error:  # pyarrow passes on DuckDB's errors so
        raise duckdb.Error(str(error)) from None
    if is_empty:
        before_output()
        yield []
