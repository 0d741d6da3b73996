"""Defines the headers that make a record a version of a table's row, and chooses each row's newest version.

A stream app's result, such as a window's total, can be corrected later, but a log is only appended to. So the result is
a *row* with an id in a header, and a later record with the same id is a new version of that row. Queries and exports
must show only the newest version, or they would count a result twice. Within a partition, the newest version is the
last. Between partitions, as after partitions were added, it is the version that arrived last.

A record can also remove rows, as when a session window grows and takes in other sessions. It then counts as a version
of each of those rows, in which the row is absent. So a later version brings the row back, and a record that names its
own row only withdraws it. Of these records, a reader shows only the one at offset 3:

    offset  row  replaces
    0       a
    1       a              a new version of a
    2       b
    3       c    a b       c takes the place of a and b

An app may have written *updates* with `.to()`, which have no id, before it was changed to `.to_table()`. Such an update
is replaced by the next record with its key, or in a table of windows with its key and its timestamp. For that, readers
give it an *implied* id. A record without an id is replaced only if a *table record*, one from `.to_table()`, follows
with the same key. So a writer affects only its own keys. If a key has one row, a plain tombstone counts as the table
record that withdraws that row.
"""

from __future__ import annotations

import pickle
import tempfile
from binascii import hexlify
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import NamedTuple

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
VIEW_HEADER = "zbroker.view"
"""Has the layout of a view's row. If the record's timestamp cannot be the row's time, a space and that time follow."""
ERASED_HEADER = "zbroker.erased"
"""Tells a view's archive that an erasure has deleted a row. It is empty on that tombstone. Compaction may remove the
tombstone, so later records with the key have the header too, with the offset below which the key's records are void."""
NO_PERIODS = "all"
"""The layout of each view without `--each`. Such a view has no final rows, so any edit can replace them all."""
NULL_KEY = "\uffffnull".encode()
"""The key of the group that nulls form. A compacted topic needs a key, and Unicode keeps U+FFFF out of texts."""
FAILED_HEADER = "zbroker.error"
"""Marks a record that was set aside after an error.

Such a record keeps its other headers, but counts as no row. Otherwise a later failure of the same row would hide it.
"""
IMPLIED = "~"
"""Begins the id that readers give to a record without an id in a table."""
SPELT_KEY_MAX = 32
HELD_MEMORY_BYTES = 4 << 20


def row_in(headers: Headers) -> bytes | None:
    """Returns the id of the row that a record with these headers is a version of, or None if it is no row.

    >>> row_in((("zbroker.row", b"7"),)), row_in((("zbroker.row", b"7"), ("zbroker.error", b"no"))), row_in(())
    (b'7', None, None)
    """
    return _row_in(dict(headers)) if headers else None


def _row_in(named: dict[str, bytes | None]) -> bytes | None:
    return None if FAILED_HEADER in named else named.get(ROW_HEADER) or None


def replaces_header(rows: Iterable[bytes]) -> tuple[str, bytes]:
    """Returns the header of a record that removes the rows with these ids, and whose own row may be removed."""
    return REPLACES_HEADER, b" ".join(rows)


def replaced_in(headers: Headers) -> list[bytes]:
    """Returns the ids of the rows that a record with these headers removes.

    >>> replaced_in((("zbroker.row", b"7"), replaces_header([b"5", b"6"]))), replaced_in((replaces_header([b"5"]),))
    ([b'5', b'6'], [])
    """
    named = dict(headers)
    rows = named.get(REPLACES_HEADER)
    return list(filter(None, rows.split(b" "))) if rows and _row_in(named) else []


def is_removable(headers: Headers) -> bool:
    """Returns whether a record with these headers is a row that a later record may remove."""
    return len(headers) > 1 and REPLACES_HEADER in (named := dict(headers)) and _row_in(named) is not None


def is_withdrawal(headers: Headers) -> bool:
    """Returns whether a record with these headers removes its own row, and so shows in no table."""
    return len(headers) > 1 and row_in(headers) in replaced_in(headers)


def without_row(headers: Headers) -> Headers:
    """Returns headers without those that identify rows."""
    return tuple(
        header for header in headers if header[0] not in (ROW_HEADER, REPLACES_HEADER, TABLE_HEADER, UPDATE_HEADER)
    )


def has_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is a version of a row."""
    return any(row_in(record.headers) for record in records if record.headers)


def has_removable_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is a row that a later record may remove."""
    return any(record.headers and is_removable(record.headers) for record in records)


def has_updates(records: Iterable[Record]) -> bool:
    """Returns whether any record is an update from `.to()`."""
    return any(name == UPDATE_HEADER for record in records for name, _ in record.headers)


def void_below(record: Record) -> int:
    """Returns the offset below which an erasure has deleted the records with this record's key in a view; else 0."""
    for name, value in record.headers:
        if name == ERASED_HEADER:
            return record.offset + 1 if not value else int(value) if value.isdigit() and len(value) < 19 else 0
    return 0


def shown_key(key: bytes | None) -> bytes | None:
    """Returns a key as tables show it: None for the group of nulls."""
    return None if key == NULL_KEY else key


def kind_in(headers: Headers) -> bytes | None:
    """Returns the kind of table to which a record with these headers belongs, or None."""
    return named.get(TABLE_HEADER) if len(headers) > 1 and _row_in(named := dict(headers)) else None


def has_table_rows(records: Iterable[Record]) -> bool:
    """Returns whether any record is from `.to_table()`."""
    return any(record.headers and kind_in(record.headers) for record in records)


def may_change_table(record: Record) -> bool:
    """Returns whether a record is from `.to_table()` or is a tombstone."""
    return record.value is None or kind_in(record.headers) is not None


def is_plain(record: Record) -> bool:
    """Returns whether a record has a key and no row id, and was not set aside."""
    headers = record.headers
    return record.key is not None and not (headers and (row_in(headers) or FAILED_HEADER in dict(headers)))


def key_name(key: bytes) -> bytes:
    """Returns the end of the ids of a key's rows. Hashing is slow, so a short key is spelt out."""
    return hexlify(key) if len(key) <= SPELT_KEY_MAX else b"-" + hexlify(blake2b(key, digest_size=12).digest())


def key_row(key: bytes) -> bytes:
    """Returns the id of a key's row in a table of the kind `KEYS`."""
    return b"key-" + key_name(key)


def implied_row(key: bytes, timestamp: int, kind: bytes) -> bytes:
    """Returns the id of a record that has no id of its own in a table."""
    name = b"%d %b" % (timestamp, key) if kind == WINDOWS else key
    return (IMPLIED + blake2b(name, digest_size=12).hexdigest()).encode()


def as_row(record: Record, row: bytes, replaced: Iterable[bytes], kind: bytes) -> Record:
    """Returns a record with the headers of a table's row."""
    own = (ROW_HEADER, row), replaces_header(replaced), (TABLE_HEADER, kind)
    return replace(record, headers=(*without_row(record.headers), *own))


def key_id(record: Record) -> tuple[str, bytes]:
    """Returns a record's topic, and a short name for its key, which can have megabytes."""
    return record.topic, key_row(_key_bytes(record))


def _key_bytes(record: Record) -> bytes:
    return record.key if isinstance(record.key, bytes) else ascii(record.key).encode()  # a deserializer has decoded it


def is_newer(record: Record, partition: int, offset: int, arrival: int | None) -> bool:
    """Returns whether a record replaces the version of its row that has this partition, offset and arrival."""
    if record.partition == partition:
        return record.offset >= offset
    return (record.arrival or 0, record.partition) > (arrival or 0, partition)


class _TableRecord(NamedTuple):
    kind: bytes
    row: bytes
    place: tuple[int, int, int | None]


class TableKeys:
    """Knows the newest table record of each key, and so which records without an id are earlier updates."""

    def __init__(self, records: Sequence[Record] = ()) -> None:
        self._newest: dict[tuple[str, bytes], _TableRecord] = {}
        self.add(records)

    def __len__(self) -> int:
        return len(self._newest)

    def add(self, records: Sequence[Record]) -> None:
        """Takes note of the table records among some records, and then of the tombstones for their keys."""
        for record in records:
            if record.headers and record.key is not None and (kind := kind_in(record.headers)) in REPLACE_UPDATES:
                self._note(record, kind or b"", row_in(record.headers) or b"")
        for record in records if self._newest else ():
            known = self._newest.get(key_id(record)) if record.value is None and is_plain(record) else None
            if known and known.kind == KEYS:
                self._note(record, KEYS, known.row)

    def _note(self, record: Record, kind: bytes, row: bytes) -> None:
        key = key_id(record)
        known = self._newest.get(key)
        if known is None or is_newer(record, *known.place):
            self._newest[key] = _TableRecord(kind, row, (record.partition, record.offset, record.arrival))

    def trim(self, count: int) -> None:
        """Forgets all but so many of the keys that were added last."""
        if len(self._newest) > count:
            self._newest = dict(list(self._newest.items())[-count:])

    def identified(self, record: Record, key: bytes | None = None) -> Record:
        """Returns a record with headers that spell out what it replaces, or unchanged if it is no part of a table.

        Args:
            key: stands in for the record's key in implied ids.
        """
        known = self._newest.get(key_id(record)) if self._newest and record.key is not None else None
        if known is None or FAILED_HEADER in dict(record.headers):
            return record
        if (record.partition, record.offset) != known.place[:2] and is_newer(record, *known.place):
            return record
        implied = implied_row(key or _key_bytes(record), record.timestamp, known.kind)
        if row := row_in(record.headers):
            return as_row(record, row, [*replaced_in(record.headers), implied], kind_in(record.headers) or known.kind)
        if record.value is not None:
            return as_row(record, implied, [], known.kind)
        return as_row(record, implied, [implied, known.row] if known.kind == KEYS else [implied], known.kind)


class NewestVersions:
    """Learns which records are replaced by other records. It keeps a few numbers for each row.

    Args:
        tables: has seen all records that will be added.
    """

    def __init__(self, tables: TableKeys) -> None:
        self._tables = tables
        self._newest: dict[tuple[str, bytes], tuple[int, int, int | None]] = {}

    def add(self, records: Iterable[Record]) -> None:
        """Takes note of records, in any order."""
        for record in map(self._tables.identified, records) if self._tables else records:
            if record.headers and (row := row_in(record.headers)):
                for changed in (row, *replaced_in(record.headers)):
                    known = self._newest.get((record.topic, changed))
                    if known is None or is_newer(record, *known):
                        self._newest[record.topic, changed] = (record.partition, record.offset, record.arrival)

    def select(self, records: Iterable[Record]) -> list[Record]:
        """Returns those of the added records that no added record replaces, in their order."""
        return [record for record in records if not self._is_replaced(record)]

    def _is_replaced(self, record: Record) -> bool:
        if self._tables and row_in(record.headers) is None:
            record = self._tables.identified(record)
        row = row_in(record.headers)
        if row is None:
            return False
        is_newest = self._newest[record.topic, row][:2] == (record.partition, record.offset)
        return not is_newest or is_withdrawal(record.headers)


def newest_versions(records: Sequence[Record]) -> list[Record]:
    """Returns records without the replaced versions of rows, and without the rows that were removed."""
    if not has_rows(records):
        return list(records)
    versions = NewestVersions(TableKeys(records))
    versions.add(records)
    return versions.select(records)


class HeldRecords:
    """Holds an export's records back from its first row on, since any later record may replace that row.

    Args:
        has_table: whether a topic is known to have table records. They may replace records before the first row.
    """

    def __init__(self, *, has_table: bool = False) -> None:
        self._has_table = has_table
        self._tables = TableKeys()
        self._file = tempfile.SpooledTemporaryFile(HELD_MEMORY_BYTES)  # noqa: SIM115
        self._pieces = 0

    def add(self, records: Sequence[Record]) -> Sequence[Record]:
        """Returns the records if they can be written at once, and else keeps them."""
        if not (self._pieces or self._has_table or has_rows(records)):
            return records
        self._tables.add(records)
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
