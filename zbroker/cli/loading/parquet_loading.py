"""`produce --parquet`: checks a Parquet file, and then sends its rows. Importing this module needs pyarrow."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from zbroker.cli.formatting import format_count
from zbroker.cli.loading.file_loading import Sender, check_with_times, refuse_problems, send_rows
from zbroker.cli.loading.record_sender import RecordFailed
from zbroker.cli.terminal import ShowProgress
from zbroker.formats.parquet_file import BadParquet, ParquetFile
from zbroker.formats.parquet_input import ParquetReader
from zbroker.formats.rows import BadInput, ReadOptions

if TYPE_CHECKING:
    from zbroker.cli.loading.file_once import OnceSender


def load_parquet(
    path: Path, sender: Sender, options: ReadOptions, show: ShowProgress, once: OnceSender | None = None
) -> None:
    """Sends all rows of a file.

    Args:
        once: the sender again, if it leaves out the loaded rows.

    Raises:
        RecordFailed: the file cannot be read, or has a bad row that is not to be skipped.
    """
    with _opened(path) as file:
        reader = ParquetReader(file, options, sender.limit, sender.note)
        total = format_count(file.row_count, "row")

        def check() -> None:
            for rows in reader.check():
                refuse_problems(rows.problems, sender, once.loaded.last_line if once else 0)
                show(f"checking, {rows.lines[-1]:,} of {total}", rows.lines[-1], file.row_count)

        check_with_times(check, reader.times, sender)
        parts = once.follow_rows(reader.read()) if once else (rows for rows, _ in reader.read())
        for rows in parts:
            send_rows(rows, sender, options.schema)
            sender.count_done()
            show(f"{rows.lines[-1]:,} of {total}", rows.lines[-1], file.row_count)
        if not file.row_count:
            sender.note("the input has no rows")


@contextmanager
def _opened(path: Path) -> Iterator[ParquetFile]:
    """Opens a file for a block, whose errors then name the file or the row."""
    try:
        if not path.exists():
            raise BadParquet("there is no such file on this machine")
        if path.is_dir():
            raise BadParquet("it is a folder; run the command for each Parquet file in it")
        if not path.is_file():
            raise BadParquet("Parquet cannot be read from a pipe or a device; save it as a file first")
        with path.open("rb") as source:
            yield ParquetFile(source)
    except BadParquet as problem:
        raise RecordFailed(f"{path}: {problem}") from None
    except BadInput as bad:
        raise RecordFailed(f"row {bad.line}: {bad.problem}") from None
