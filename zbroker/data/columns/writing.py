"""Writes converted records as parts, and merges parts into one.

The input is *pieces*: Arrow tables of consecutive records. They are collected into row groups, and written one row
group at a time. So the memory needed for a file does not grow with its size.

A part's first row group decides where it goes: into memory if the `Target` needs no file for it or the disk has no
room, and else into a file. The file is shared with other readers if the target has a shared directory, unless it is
mostly large records such as images. A Parquet file has one schema, so a new part begins when a row group needs another
column.

A file is shared only when it is complete, and an unfinished file is removed. A failed write raises `NoRoom`.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.data.archive.file_writer import GROUP_ROWS
from zbroker.data.archive.log_reader import PIECE_BYTES
from zbroker.data.columns.folder import ColumnFolder, NoRoom
from zbroker.data.columns.parts import Part, PartWriter
from zbroker.data.columns.pieces import Piece, schema_of
from zbroker.data.columns.summary import Summary, joined
from zbroker.shared.column_files import FileName, remove_file

GROUP_BYTES = 12 << 20
"""A row group ends at this size in memory. Larger groups compress better, but are held in memory whole."""


class Target(NamedTuple):
    """Where the parts of one partition go.

    Attributes:
        find_shared_dir: returns the folder in which a part is shared, or None if it stays private.
        needs_file: gets the summary of a part's first row group, and returns whether the part is kept in a file.
        raw: whether private files need the column `_raw`.
        erasure: the mark of the topic's latest erasure. A shared file's name has it, and so shows what the file lacks.
    """

    folder: ColumnFolder
    partition: int
    generation: int
    find_shared_dir: Callable[[], Path | None]
    needs_file: Callable[[Summary], bool]
    raw: bool = True
    erasure: str = ""


def write_pieces(target: Target, pieces: Iterable[Piece]) -> list[Part]:
    """Returns the parts for pieces that follow each other. A part ends where its columns no longer suffice."""
    parts = []
    with contextlib.ExitStack() as stack:
        draft = None
        summaries: list[Summary] = []
        for group in _groups(pieces):
            summary = joined([piece.summary for piece in group])
            tables = [piece.table for piece in group]
            if draft is not None and not draft.takes(summary, tables):
                parts.append(draft.finish(joined(summaries)))
                draft = None
            if draft is None:
                draft = stack.enter_context(contextlib.closing(_Draft(target, summary, _with_nan(tables))))
                summaries = []
            draft.write(tables)
            summaries.append(summary)
        if draft is not None:
            parts.append(draft.finish(joined(summaries)))
    return parts


def merge_parts(target: Target, parts: Sequence[Part]) -> Part:
    """Returns one part for several that follow each other."""
    summary = joined([part.summary for part in parts])
    doubles = {part: [column.name for column in part.columns if column.type == "double"] for part in parts}
    with_nan = {name for part, names in doubles.items() if names for name in _with_nan(part.read(names))}
    with contextlib.closing(_Draft(target, summary, with_nan)) as draft:
        tables = itertools.chain.from_iterable(part.read() for part in parts)
        for group in _groups(Piece(table, summary) for table in tables):
            draft.write([piece.table for piece in group])
        return draft.finish(summary)


def _groups(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    group: list[Piece] = []
    rows = size = 0
    for piece in pieces:
        group.append(piece)
        rows += len(piece.table)
        size += piece.table.get_total_buffer_size()
        if rows >= GROUP_ROWS or size >= (PIECE_BYTES if piece.summary.is_mostly_large else GROUP_BYTES):
            yield group
            group = []
            rows = size = 0
    if group:
        yield group


def _with_nan(tables: Iterable[pa.Table]) -> set[str]:
    return {
        name
        for table in tables
        for name, values in zip(table.column_names, table.columns, strict=True)
        if values.type == pa.float64() and pc.any(pc.is_nan(values)).as_py()
    }


class _Draft:
    """A part while it is written. Its first row group decides where it goes."""

    def __init__(self, target: Target, summary: Summary, with_nan: set[str]) -> None:
        self._target = target
        self._is_large = summary.is_mostly_large
        self._needs_file = target.needs_file(summary)
        made = target.folder.new_file() if self._needs_file else None
        self._path: Path | None = None if made is None else made[0]
        self._file: BinaryIO = io.BytesIO() if made is None else made[1]
        self._shared_dir = target.find_shared_dir() if made and not self._is_large else None
        self._has_raw = target.raw or not self._needs_file or self._shared_dir is not None
        schema = schema_of((column for column, _ in summary.columns), raw=self._has_raw)
        self._writer = PartWriter(self._file, schema, with_nan, is_lasting=self._needs_file and not self._is_large)
        self._is_finished = False

    def takes(self, summary: Summary, tables: Sequence[pa.Table]) -> bool:
        """Returns whether a further row group can join this part. A part in memory has only one."""
        if self._path is None or summary.is_mostly_large != self._is_large:
            return False
        with self._reporting():
            if not self._target.folder.has_room(self._path):
                return False
        names = set(self._writer.schema.names)
        return all(column.name in names for column, _ in summary.columns) and _with_nan(tables) <= self._writer.with_nan

    def write(self, tables: Sequence[pa.Table]) -> None:
        with self._reporting():
            self._writer.write(tables)

    def finish(self, summary: Summary) -> Part:
        target = self._target
        with self._reporting():
            self._writer.finish(summary)
            content = self._path or self._file.getvalue()  # type: ignore[attr-defined]
            self._file.close()
        shared = None
        if self._path is not None and self._shared_dir is not None:
            times = summary.oldest, summary.newest
            name = FileName(summary.first, summary.offsets.stop, *times, target.erasure, secrets.token_hex(4))
            content, shared = target.folder.share(self._path, self._shared_dir, name)
        self._is_finished = True
        part = Part(
            target.folder.files, content, target.partition, target.generation,
            summary=summary, shared=shared, has_raw=self._has_raw,
        )  # fmt: skip
        if self._needs_file and self._path is None:
            target.folder.keep_in_memory(part)
        return part

    def close(self) -> None:
        if self._is_finished:
            return
        for step in (self._writer.abandon, self._file.close):
            with contextlib.suppress(OSError):
                step()
        if self._path is not None:
            remove_file(self._path)

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise NoRoom(self._target.folder.root, error.strerror or str(error)) from None
