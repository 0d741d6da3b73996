"""A window's result is a row, and a later result for the same window is a new version of that row.

This module owns the header that identifies a row, and chooses the newest version among records. Within a partition,
the newest version is the last. Between partitions, as after partitions were added, it is the version that arrived last.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Iterable, Iterator, Sequence

from zbroker.client.records import Headers, Record

ROW_HEADER = "zbroker.row"
FAILED_HEADER = "zbroker.error"
"""A record that was set aside keeps its headers, and is no row: a later failure must not hide it."""
HELD_MEMORY_BYTES = 4 << 20


def row_in(headers: Headers) -> bytes | None:
    """Returns the id of the row that a record with these headers is a version of, or None if it is no row.

    >>> row_in((("zbroker.row", b"7"),)), row_in((("zbroker.row", b"7"), ("zbroker.error", b"no"))), row_in(())
    (b'7', None, None)
    """
    if not headers:
        return None
    named = dict(headers)
    return None if FAILED_HEADER in named else named.get(ROW_HEADER) or None


def without_row(headers: Headers) -> Headers:
    """Returns headers without the id of a row."""
    return tuple(header for header in headers if header[0] != ROW_HEADER)


def has_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is a version of a row."""
    return any(record.headers and row_in(record.headers) for record in records)


def is_newer(record: Record, partition: int, offset: int, arrival: int | None) -> bool:
    """Returns whether a record replaces the version of its row that has this partition, offset and arrival."""
    if record.partition == partition:
        return record.offset >= offset
    return (record.arrival or 0, record.partition) > (arrival or 0, partition)


class NewestVersions:
    """Learns which records are replaced by other records. It keeps a few numbers for each row."""

    def __init__(self) -> None:
        self._newest: dict[tuple[str, bytes], tuple[int, int, int | None]] = {}

    def add(self, records: Iterable[Record]) -> None:
        """Takes note of records, in any order."""
        for record in records:
            if record.headers and (row := row_in(record.headers)):
                known = self._newest.get((record.topic, row))
                if known is None or is_newer(record, *known):
                    self._newest[record.topic, row] = (record.partition, record.offset, record.arrival)

    def select(self, records: Iterable[Record]) -> list[Record]:
        """Returns those of the added records that no added record replaces, in their order."""
        return [record for record in records if not self._is_replaced(record)]

    def _is_replaced(self, record: Record) -> bool:
        row = row_in(record.headers)
        return row is not None and self._newest[record.topic, row][:2] != (record.partition, record.offset)


def newest_versions(records: Sequence[Record]) -> list[Record]:
    """Returns records without the replaced versions of rows."""
    versions = NewestVersions()
    versions.add(records)
    return versions.select(records)


class HeldRecords:
    """Holds an export's records back from its first row on, since any later record may replace that row."""

    def __init__(self) -> None:
        self._versions = NewestVersions()
        self._file = tempfile.SpooledTemporaryFile(HELD_MEMORY_BYTES)  # noqa: SIM115
        self._pieces = 0

    def add(self, records: Sequence[Record]) -> Sequence[Record]:
        """Returns the records if they can be written at once, and else keeps them."""
        if not self._pieces and not has_rows(records):
            return records
        self._versions.add(records)
        pickle.dump(records, self._file)
        self._pieces += 1
        return []

    def release(self) -> Iterator[list[Record]]:
        """Yields the records that were kept, without the replaced versions."""
        self._file.seek(0)
        for _ in range(self._pieces):
            yield self._versions.select(pickle.load(self._file))  # it has no name, and only this process wrote it

    def close(self) -> None:
        """Drops the records."""
        self._file.close()
