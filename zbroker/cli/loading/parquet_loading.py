"""`produce --parquet`: checks a file or a folder, and then sends its rows. Importing this module needs pyarrow."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from zbroker.cli.formatting import format_count
from zbroker.cli.loading.file_loading import check_with_times, refuse_problems, send_rows
from zbroker.cli.loading.record_sender import RecordFailed, RecordSender
from zbroker.cli.terminal import ShowProgress
from zbroker.formats.parquet_file import BadParquet, FolderFields, ParquetFile
from zbroker.formats.parquet_input import ParquetReader
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import BadInput, ReadOptions, Rows

if TYPE_CHECKING:
    from zbroker.cli.loading.file_once import OnceSender


def load_parquet(
    path: Path, sender: RecordSender, options: ReadOptions, show: ShowProgress, once: OnceSender | None = None
) -> None:
    """Sends all rows of a file, or of the files in a folder.

    Args:
        once: the sender again, if it leaves out the loaded rows.

    Raises:
        RecordFailed: the file cannot be read, or has a bad row that is not to be skipped.
    """
    with _naming(path):
        files = _list_files(path)
    with _Load(files, sender, options, show, once) as load:
        load.run()


class _Load(ExitStack):
    """One run. A folder may have thousands of files, so only the file that was read last is open."""

    def __init__(
        self,
        files: dict[Path, FolderFields | None],
        sender: RecordSender,
        options: ReadOptions,
        show: ShowProgress,
        once: OnceSender | None,
    ) -> None:
        super().__init__()
        self._files = files
        self._open: dict[Path, tuple[ParquetFile, ParquetReader]] = {}
        self._sender = sender
        self._options = options
        self._show = show
        self._once = once
        self._loaded_rows = once.loaded.last_line if once else 0
        self._first_rows: dict[Path, int] = {}
        self._row_count = 0
        self._times: TimeReader | None = None

    def run(self) -> None:
        """Checks all files, and then sends their rows."""
        for path in self._files:
            self._first_rows[path] = self._row_count + 1
            with self._opened(path) as (file, reader):
                self._check_columns(path, file, reader)
                self._row_count += file.row_count
                self._times = reader.times
        assert self._times is not None
        check_with_times(self._check_rows, self._times, self._sender)
        if self._once and self._once.erased:
            self._once.check_correction(rows for rows, _ in self._read())
            self._times.restart()
        parts = self._once.follow_rows(self._read()) if self._once else (rows for rows, _ in self._read())
        for rows in parts:
            send_rows(rows, self._sender, self._options.schema)
            self._sender.count_done()
            self._show_row(rows.lines[-1])
        if not self._row_count:
            self._sender.note("the input has no rows")

    def _check_columns(self, path: Path, file: ParquetFile, reader: ParquetReader) -> None:
        """Refuses or notes all that the records would lack."""
        note = self._sender.note
        is_in_folder = self._files[path] is not None
        for name in file.variants:
            problem = f"the column {name!r} has the type VARIANT, which pyarrow cannot decode"
            if is_in_folder or not self._loaded_rows:
                raise BadParquet(f"{problem}; save it as JSON, with ::json in DuckDB or to_json in Spark")
            note(f"{problem}; the load goes on as an earlier version began it, with the encoded parts")
        for name in file.lost_indexes:
            note(f"the index {name!r} was not saved with these rows; to keep it, save with reset_index() in pandas")
        for name in reader.decimals():
            option = f"--text-field {shlex.quote(name)}"
            note(f"the decimals of {name!r} become numbers, which queries read as floats; {option} keeps them exact")
        folders = list(takewhile(lambda folder: "=" in folder.name, path.absolute().parents))
        names = (folder.name.partition("=")[0] for folder in reversed(folders))
        if lacking := ", ".join(repr(name) for name in names if name not in file.schema.names):
            note(
                f"the records lack {lacking} from the names of the file's folders; for that, load {folders[-1].parent}"
            )

    def _check_rows(self) -> None:
        for path in self._files:
            with self._opened(path) as (_, reader):
                for rows in reader.check():
                    refuse_problems(rows.problems, self._sender, self._loaded_rows)
                    self._show_row(rows.lines[-1], "checking, ")

    def _read(self) -> Iterator[tuple[Rows, bytes]]:
        for path in self._files:
            with self._opened(path) as (_, reader):
                yield from reader.read()

    def _show_row(self, number: int, step: str = "") -> None:
        self._show(f"{step}{number:,} of {format_count(self._row_count, 'row')}", number, self._row_count)

    @contextmanager
    def _opened(self, path: Path) -> Iterator[tuple[ParquetFile, ParquetReader]]:
        """Opens a file for a block, whose errors then name the file or the row."""
        first_row = self._first_rows[path]
        try:
            with _naming(path):
                if path not in self._open:
                    self.close()
                    file = ParquetFile(self.enter_context(path.open("rb")), self._files[path], first_row)
                    reader = ParquetReader(file, self._options, self._sender.limit, self._sender.note, self._times)
                    self._open = {path: (file, reader)}
                yield self._open[path]
        except BadInput as bad:
            of_file = "" if self._files[path] is None else f" of {path}"
            raise RecordFailed(f"row {bad.line - first_row + 1}{of_file}: {bad.problem}") from None


def _list_files(path: Path) -> dict[Path, FolderFields | None]:
    """Returns a folder's files with the fields of their folders, or a single file with None."""
    if path.is_dir():
        from zbroker.formats.parquet_folder import list_parts  # pyarrow's datasets are slow to import

        return dict(list_parts(path))
    if not path.exists():
        raise BadParquet("there is no such file on this machine")
    if not path.is_file():
        raise BadParquet("Parquet cannot be read from a pipe or a device; save it as a file first")
    return {path: None}


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    try:
        yield
    except BadParquet as problem:
        raise RecordFailed(f"{path}: {problem}") from None
