"""Reads and writes parts: ranges of a partition's records as Parquet, in a file or in memory.

Parts are the cache through which DuckDB reads the log. Each has a summary in its footer, and a seal. Its file may be
damaged or deleted at any time, and that must never give a wrong answer. So DuckDB does not open the file by its path.
It reads the part's `url` through the file system `CheckedFiles`, which calls `read_at` and checks the bytes against the
seal. A failed read marks the part as damaged, removes the shared copy, and raises `ColumnsDamaged`. The records are
then converted again.

A part's content never changes. Its URL, and the reader's private link to its file, last as long as the `Part` object.
So whoever keeps SQL that names the URL must keep the object too.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.base.system.files import open_file, pread
from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.checked_files import CheckedFiles, read_file
from zbroker.data.archive.columns import ARRIVAL
from zbroker.data.archive.file_writer import with_schema
from zbroker.data.archive.seal import Damaged, SealedFile, SealedReader, SealingWriter
from zbroker.data.columns.chains import uncovered
from zbroker.data.columns.summary import Stored, Summary
from zbroker.shared.column_files import remove_file

_FOOTER_KEY = b"zbroker columns"
_DELTA_COLUMNS = ("_timestamp", "_offset", ARRIVAL)
_DAMAGE = "a file in zbroker's state folder was damaged or deleted while it was read"
_CHECKED_BYTES = 4 << 20
"""`verify` reads so much at a time, which limits its memory."""
_HELD_MAX = 100
"""At most so many parts of a process keep their files open, since the system limits open files."""
_held: weakref.WeakSet[Part] = weakref.WeakSet()


class ColumnsDamaged(OSError):
    """A part cannot be read. Its records have to be converted again."""

    def __init__(self) -> None:
        super().__init__(f"{_DAMAGE}; run the query again")


def is_damage(error: BaseException) -> bool:
    """Returns whether an error is about a part. DuckDB passes on only the text of a file system's error."""
    return _DAMAGE in str(error)


class Part:
    """All committed records of some offsets of a partition, as Parquet.

    Args:
        content: the bytes, or the path of the file.
        summary: None has it read from the footer, which may raise `ColumnsDamaged`.
        shared: where other readers find the same file.

    Attributes:
        is_damaged: whether a read has failed.
        is_adopted: whether the file was found, and not written just now.
    """

    _summary_type: type[Summary] = Summary

    def __init__(
        self,
        files: CheckedFiles,
        content: bytes | Path,
        partition: int,
        generation: int,
        *,
        summary: Summary | None = None,
        shared: Path | None = None,
        has_raw: bool = True,
    ) -> None:
        self.partition = partition
        self.generation = generation
        self.shared = shared
        self.has_raw = has_raw
        self.is_damaged = False
        self.is_adopted = summary is None
        self._content = content
        self._descriptor: int | None = None
        if isinstance(content, Path) and content != shared:
            weakref.finalize(self, remove_file, content)
        with self._reporting():
            self.size = len(content) if isinstance(content, bytes) else os.stat(content).st_size
            self.summary = summary or self._read_summary()
        self.url = files.show(secrets.token_hex(16), self)

    @property
    def offsets(self) -> range:
        """The part has all committed records of these offsets."""
        return self.summary.offsets

    @property
    def times(self) -> range:
        """Covers the records' timestamps."""
        return range(self.summary.oldest, self.summary.newest + 1)

    @property
    def is_in_memory(self) -> bool:
        """Whether the part has no file."""
        return isinstance(self._content, bytes)

    @property
    def columns(self) -> list[Stored]:
        """The columns of fields."""
        return [column for column, _ in self.summary.columns]

    def may_have(self, period: Period) -> bool:
        """Returns whether a record may be of a period."""
        return period.overlaps(self.summary.oldest, self.summary.newest)

    def read(self, columns: Sequence[str] | None = None, period: Period = ALWAYS) -> Iterator[pa.Table]:
        """Yields the row groups that may have a record of a period. Raises `ColumnsDamaged`."""
        with self._reporting(), self._open() as source:
            place = source.schema_arrow.get_field_index("_timestamp")
            for number in range(source.num_row_groups):
                times = source.metadata.row_group(number).column(place).statistics
                if period.overlaps(times.min_raw, times.max_raw):
                    yield source.read_row_group(number, columns, use_threads=False)

    def verify(self, *, raw: bool = True) -> None:
        """Checks the whole file against its seal; with `raw=False`, all but `_raw`. Raises `ColumnsDamaged`."""
        with self._reporting(), self._open() as source:
            reader = self._sealed()
            groups = map(source.metadata.row_group, range(0 if raw else source.num_row_groups))
            chunks = [group.column(place) for group in groups for place in range(group.num_columns)]
            skipped = [
                range(one.data_page_offset, one.data_page_offset + one.total_compressed_size)
                for one in chunks
                if one.path_in_schema == "_raw"
            ]
            for checked in uncovered(range(reader.data_size), skipped):
                for start in checked[::_CHECKED_BYTES]:
                    reader.read(start, min(_CHECKED_BYTES, checked.stop - start))

    def hold(self) -> None:
        """Keeps the file open, so that it survives even the deletion of the state folder.

        Does nothing if `_HELD_MAX` files are open already.
        """
        if isinstance(self._content, Path) and len(_held) < _HELD_MAX and self not in _held:
            with contextlib.suppress(OSError):
                self._descriptor = open_file(self._content, os.O_RDONLY)
                weakref.finalize(self, os.close, self._descriptor)
                _held.add(self)

    def read_at(self, size: int, start: int) -> bytes:
        """Returns bytes without a check."""
        if self._descriptor is not None:
            return pread(self._descriptor, size, start)
        content = self._content
        return content[start : start + size] if isinstance(content, bytes) else read_file(content, size, start)

    def failure(self, _cause: Exception) -> ColumnsDamaged:
        """Marks the part as damaged, removes its shared copy, and returns the error to raise."""
        self.is_damaged = True
        self.unshare()
        return ColumnsDamaged()

    def check_unsealed(self, *, reads_data: bool = True) -> None:  # noqa: ARG002
        """Raises `Damaged`, since every part was written with a seal."""
        raise Damaged("it has no seal")

    def unshare(self) -> None:
        """Removes the file from the shared folder. Readers that have it keep their links."""
        if self.shared is not None:
            remove_file(self.shared)

    def _sealed(self) -> SealedReader:
        reader = SealedReader(self.read_at, self.size)
        if not reader.is_sealed:
            self.check_unsealed()
        return reader

    def _open(self) -> pq.ParquetFile:
        self._sealed()
        return pq.ParquetFile(SealedFile(self.read_at, self.size), pre_buffer=False)

    def _read_summary(self) -> Summary:
        with self._open() as source:
            return msgspec.json.decode((source.metadata.metadata or {}).get(_FOOTER_KEY, b""), type=self._summary_type)

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except (Damaged, OSError, pa.ArrowInvalid, msgspec.DecodeError) as error:
            raise self.failure(error) from None


class PartWriter:
    """Writes row groups to an open file, with a seal.

    Args:
        is_lasting: whether a smaller file is worth the time.
        with_nan: the columns that have a NaN, which a minimum and a maximum would leave out.
    """

    def __init__(self, file: Any, schema: pa.Schema, with_nan: set[str], *, is_lasting: bool) -> None:
        self.schema = schema
        self.with_nan = with_nan
        self._sealing = SealingWriter(file)
        unordered = {*with_nan, "_raw", "_raw_key", "_misfits"}
        self._writer = pq.ParquetWriter(
            self._sealing,
            schema,
            compression="zstd" if is_lasting else "lz4",
            use_dictionary=[name for name in schema.names if name not in (*_DELTA_COLUMNS, "_raw")],
            column_encoding=dict.fromkeys(_DELTA_COLUMNS, "DELTA_BINARY_PACKED"),
            write_statistics=[name for name in schema.names if name not in unordered],
        )

    def write(self, tables: Sequence[pa.Table]) -> None:
        """Writes one row group."""
        self._writer.write_table(pa.concat_tables(with_schema(table, self.schema) for table in tables))

    def finish(self, summary: Summary) -> None:
        """Writes the footer."""
        self._writer.add_key_value_metadata({_FOOTER_KEY: msgspec.json.encode(summary)})
        self.abandon()
        self._sealing.finish(range(0))

    def abandon(self) -> None:
        """Closes the writer without a further write to the file."""
        self._sealing.expect_footer()
        self._writer.close()
