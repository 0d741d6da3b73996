"""Holds back the rows of a CSV export until its end, so that the header can have a column for every field.

A CSV header comes first, but a field may first appear in the last record. If `zbroker consume --csv` has an end, and no
`--field` names the columns, its rows therefore wait in a temporary file. They are stored in *pieces*, each with its
partition and with the number of columns at that time. `release` yields the header, and then the rows, padded with empty
cells to the final width.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Generator, Iterable
from itertools import groupby
from operator import attrgetter

from zbroker.client.records import Record
from zbroker.formats.csv_output import CELLS_AT_ONCE, CsvWriter

COLUMNS_MAX = 16_384
"""As many as a spreadsheet has. More fields than that are data, not columns."""
MEMORY_BYTES = 4 << 20

TopicPartition = tuple[str, int]


class TooManyFields(ValueError):
    """The records' fields do not fit the export's columns."""


class CsvExport:
    """Takes records like a format, and returns their rows only at `release`."""

    def __init__(self, writer: CsvWriter) -> None:
        self.ends: dict[TopicPartition, int] = {}
        """The offset behind each partition's last record."""
        self._writer = writer
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES)  # noqa: SIM115
        self._pieces = 0
        self._dropped: dict[TopicPartition, int] = {}
        """By partition: its rows in the pieces before this number are left out."""
        self._header_width: int | None = None

    def __call__(self, records: Iterable[Record]) -> bytes:
        """Keeps the records' rows, and returns no bytes."""
        for place, group in groupby(records, attrgetter("topic", "partition")):
            listed = list(group)
            parts = self._writer.lines_with_all_fields(listed)
            self._check_width()
            for lines in parts:
                pickle.dump((place, self._writer.width, lines), self._file)
                self._pieces += 1
            self.ends[place] = listed[-1].offset + 1
        return b""

    def _check_width(self) -> None:
        if self._writer.width > COLUMNS_MAX:
            self._clear()
            raise TooManyFields(
                f"the records have more than {COLUMNS_MAX:,} different fields; choose some with --field"
            )
        if self._header_width is not None and self._writer.width > self._header_width:
            self._clear()
            raise TooManyFields(
                "the partitions that another member has left have further fields; run the command again to export them"
            )

    def drop(self, partitions: Iterable[TopicPartition]) -> None:
        """Leaves out the rows so far of some partitions, because a group will read their records again."""
        for place in partitions:
            self._dropped[place] = self._pieces
            self.ends.pop(place, None)

    def release(self) -> Generator[bytes, None, None]:
        """Yields the header, unless it was given before, and the rows that were kept since the last call."""
        pieces, width = self._pieces, self._writer.width
        if not pieces:
            return
        try:
            self._header_width = width
            yield self._writer.header()
            self._file.seek(0)
            size = max(1, CELLS_AT_ONCE // max(1, width))
            for number in range(pieces):
                place, cells, lines = pickle.load(self._file)  # it has no name, and only this process wrote it
                if number >= self._dropped.get(place, 0):
                    end = "," * (width - cells) + "\n"
                    for at in range(0, len(lines), size):
                        yield (end.join(lines[at : at + size]) + end).encode()
        finally:
            self._clear()

    def _clear(self) -> None:
        self._pieces, self._dropped, self.ends = 0, {}, {}
        self._file.seek(0)
        self._file.truncate()

    def close(self) -> None:
        """Drops the rows."""
        self._file.close()
