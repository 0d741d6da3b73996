"""A window's result or a table's total is a row, and a later result with the same id is a new version of that row.

This module owns the headers of rows, and chooses the newest version among records. Within a partition, the newest
version is the last. Between partitions, as after partitions were added, it is the version that arrived last.

A record can also remove rows, as a session does that has grown. It then counts as a version of each of those rows, in
which the row is absent. So a later version brings the row back, and a record that names its own row only withdraws it.

A topic with records from `.to_table()` is a table. It may have earlier updates from `.to()`, which have no id. Such a
record is replaced by any later record with its key, or in a table of windows with its key and its timestamp.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from zbroker.client.records import Headers, Record

ROW_HEADER = "zbroker.row"
REPLACES_HEADER = "zbroker.replaces"
"""The ids of the rows that a record removes, separated by spaces. It has no effect without `ROW_HEADER`.

Every version of a row that may be removed later has this header, if only with an empty value. Readers need more work
to follow such rows, and spare it for all other rows.
"""
TABLE_HEADER = "zbroker.table"
"""Marks each record that `.to_table()` has written. Its value is one of the kinds of table below."""
KEYS = b"keys"
"""Each key has one row, so the topic may be compacted."""
TOTALS = b"totals"
"""The rows are running totals, and a key may have several rows."""
WINDOWS = b"windows"
"""The rows are results of windows."""
RESULTS = b"results"
"""The rows are results of windows, and a key may have several rows for one window."""
REPLACE_UPDATES = (KEYS, TOTALS, WINDOWS)
"""The kinds of table in which a record without an id is replaced."""
UPDATE_HEADER = "zbroker.update"
"""Marks an update of a total that `.to()` has written. Readers show each update, since it has no row id."""
NULL_KEY = "\uffffnull".encode()
"""The key of the group that nulls form. A compacted topic needs a key, and Unicode keeps U+FFFF out of texts."""
FAILED_HEADER = "zbroker.error"
"""A record that was set aside keeps its headers, and is no row: a later failure must not hide it."""
IMPLIED = "~"
"""Begins the id that readers give to a record without an id in a table."""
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


def replaces_header(rows: Iterable[bytes]) -> tuple[str, bytes]:
    """Returns the header of a record that removes the rows with these ids, and whose own row may be removed."""
    return REPLACES_HEADER, b" ".join(rows)


def replaced_in(headers: Headers) -> list[bytes]:
    """Returns the ids of the rows that a record with these headers removes.

    >>> replaced_in((("zbroker.row", b"7"), replaces_header([b"5", b"6"]))), replaced_in((replaces_header([b"5"]),))
    ([b'5', b'6'], [])
    """
    if not is_removable(headers):
        return []
    named = dict(headers)[REPLACES_HEADER] or b""
    return [row for row in named.split(b" ") if row]


def is_removable(headers: Headers) -> bool:
    """Returns whether a record with these headers is a row that a later record may remove."""
    return len(headers) > 1 and REPLACES_HEADER in dict(headers) and row_in(headers) is not None


def is_withdrawal(headers: Headers) -> bool:
    """Returns whether a record with these headers removes its own row, and so shows in no table."""
    return is_removable(headers) and row_in(headers) in replaced_in(headers)


def without_row(headers: Headers) -> Headers:
    """Returns headers without those that identify rows."""
    return tuple(
        header for header in headers if header[0] not in (ROW_HEADER, REPLACES_HEADER, TABLE_HEADER, UPDATE_HEADER)
    )


def has_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is a version of a row."""
    return any(record.headers and row_in(record.headers) for record in records)


def has_removable_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is a row that a later record may remove."""
    return any(record.headers and is_removable(record.headers) for record in records)


def has_updates(records: Iterable[Record]) -> bool:
    """Returns whether any record is an update from `.to()`."""
    return any(name == UPDATE_HEADER for record in records for name, _ in record.headers)


def shown_key(key: bytes | None) -> bytes | None:
    """Returns a key as tables show it: None for the group of nulls."""
    return None if key == NULL_KEY else key


def kind_in(headers: Headers) -> bytes | None:
    """Returns the kind of table to which a record with these headers belongs, or None."""
    return dict(headers).get(TABLE_HEADER) if len(headers) > 1 and row_in(headers) else None


def table_kinds(records: Iterable[Record]) -> dict[str, bytes]:
    """Returns the kind of each topic that some records show to be a table."""
    found = {(record.topic, kind) for record in records if record.headers and (kind := kind_in(record.headers))}
    return dict(sorted(found))


def implied_row(key: bytes, timestamp: int, kind: bytes) -> bytes:
    """Returns the id of a record that has no id of its own in a table."""
    name = b"%d %b" % (timestamp, key) if kind == WINDOWS else key
    return (IMPLIED + blake2b(name, digest_size=12).hexdigest()).encode()


def in_table(record: Record, kind: bytes | None, key: bytes | None = None) -> Record:
    """Returns a record with headers that spell out what it replaces in its table.

    Args:
        kind: None if the topic is no table.
        key: stands in for the record's key.
    """
    if kind is None or kind not in REPLACE_UPDATES or record.key is None or FAILED_HEADER in dict(record.headers):
        return record
    if key is None:  # a deserializer may have decoded the key
        key = record.key if isinstance(record.key, bytes) else ascii(record.key).encode()
    implied = implied_row(key, record.timestamp, kind)
    row = row_in(record.headers) or implied
    replaced = replaced_in(record.headers)
    if row != implied or record.value is None:
        replaced.append(implied)
    own = (ROW_HEADER, row), replaces_header(replaced), (TABLE_HEADER, kind_in(record.headers) or kind)
    return replace(record, headers=(*without_row(record.headers), *own))


def is_newer(record: Record, partition: int, offset: int, arrival: int | None) -> bool:
    """Returns whether a record replaces the version of its row that has this partition, offset and arrival."""
    if record.partition == partition:
        return record.offset >= offset
    return (record.arrival or 0, record.partition) > (arrival or 0, partition)


class NewestVersions:
    """Learns which records are replaced by other records. It keeps a few numbers for each row.

    Args:
        tables: the result of `table_kinds` for all records that will be added.
    """

    def __init__(self, tables: Mapping[str, bytes] | None = None) -> None:
        self._tables = tables or {}
        self._newest: dict[tuple[str, bytes], tuple[int, int, int | None]] = {}

    def add(self, records: Iterable[Record]) -> None:
        """Takes note of records, in any order."""
        for record in map(self._identified, records) if self._tables else records:
            if record.headers and (row := row_in(record.headers)):
                for changed in (row, *replaced_in(record.headers)):
                    known = self._newest.get((record.topic, changed))
                    if known is None or is_newer(record, *known):
                        self._newest[record.topic, changed] = (record.partition, record.offset, record.arrival)

    def select(self, records: Iterable[Record]) -> list[Record]:
        """Returns those of the added records that no added record replaces, in their order."""
        return [record for record in records if not self._is_replaced(record)]

    def _identified(self, record: Record) -> Record:
        return in_table(record, self._tables.get(record.topic))

    def _is_replaced(self, record: Record) -> bool:
        if self._tables and row_in(record.headers) is None:
            record = self._identified(record)
        row = row_in(record.headers)
        if row is None:
            return False
        is_newest = self._newest[record.topic, row][:2] == (record.partition, record.offset)
        return not is_newest or is_withdrawal(record.headers)


def newest_versions(records: Sequence[Record]) -> list[Record]:
    """Returns records without the replaced versions of rows, and without the rows that were removed."""
    versions = NewestVersions(table_kinds(records))
    versions.add(records)
    return versions.select(records)


class HeldRecords:
    """Holds an export's records back from its first row on, since any later record may replace that row.

    Args:
        tables: the kinds of the topics that are known to be tables. All their records are rows.
    """

    def __init__(self, tables: Mapping[str, bytes] | None = None) -> None:
        self._tables = dict(tables or {})
        self._file = tempfile.SpooledTemporaryFile(HELD_MEMORY_BYTES)  # noqa: SIM115
        self._pieces = 0

    def add(self, records: Sequence[Record]) -> Sequence[Record]:
        """Returns the records if they can be written at once, and else keeps them."""
        if not (self._pieces or self._tables or has_rows(records)):
            return records
        self._tables |= table_kinds(records)
        pickle.dump(records, self._file)
        self._pieces += 1
        return []

    def release(self) -> Iterator[list[Record]]:
        """Yields the records that were kept, without the replaced versions."""
        versions = NewestVersions(self._tables)
        for records in self._read():
            versions.add(records)
        yield from map(versions.select, self._read())

    def _read(self) -> Iterator[Sequence[Record]]:
        self._file.seek(0)
        for _ in range(self._pieces):
            yield pickle.load(self._file)  # it has no name, and only this process wrote it

    def close(self) -> None:
        """Drops the records."""
        self._file.close()
