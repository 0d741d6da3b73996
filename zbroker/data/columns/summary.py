"""Describes the records of a part, so that a reader knows their fields, times and traits without a scan. Pure.

Before a query can be bound, it needs a topic's columns, and has to know which of them have misfits or fractions.
Reading all records for that would cost as much as the query. So each part has a `Summary`, which is stored as JSON in
its Parquet footer. The summary of adjacent parts follows from their own summaries (`joined`).

A summary also has the fingerprint of the part's last record. A reader compares it with the log, to find out whether a
cached part is still valid.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from zbroker.client.positions import digest_of
from zbroker.client.records import Record
from zbroker.data.archive.columns import COLUMNS_MAX, ColumnType
from zbroker.data.archive.traits import Trait, united
from zbroker.shared.schemas.foreign_values import ForeignFormat

RECORD_BYTES = 256
"""In a part's weight, so many bytes count as one record. So a part of large records has fewer of them."""
_CACHED_NAMES = 4 * COLUMNS_MAX
"""Columns' names are digests, and are needed often. This is room for the widest topic, with several types a field."""


class Stored(NamedTuple):
    """A column of a part, which has one field's values of one type.

    A field can have a column for each type, so parts are merged without converting a value.
    """

    field: str
    type: ColumnType

    @property
    def name(self) -> str:
        """The column's name in every file."""
        return _name_of(self.field, self.type)


class Fingerprint(NamedTuple):
    """Identifies a record. A log that still has this record also has the same records before it."""

    offset: int
    timestamp: int
    arrival: int | None
    digest: str

    @classmethod
    def of(cls, record: Record) -> Fingerprint:
        """Returns a record's fingerprint."""
        return cls(record.offset, record.timestamp, record.arrival, digest_of(record))


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """Describes all committed records of some offsets of a partition.

    Attributes:
        first: the first offset. The range ends with the record `last`, since later offsets could not be checked.
        oldest, newest: the records' lowest and highest timestamp.
        size: the bytes of their values and further parts. `large_size` counts only those of large records.
        columns: each with the number of its values.
        fields: those that have a value, in the order of their first appearance.
        has_more_fields: whether `fields` was cut off. Then any field without a column may be in `_misfits`.
        traits: by field; with `has_more_fields`, only for those that have a column.
        null_fields, foreign_format, part_bytes, has_rows, has_removable_rows, is_table, has_updates: see `Converter`.
    """

    first: int
    last: Fingerprint
    records: int
    oldest: int
    newest: int
    size: int
    large_size: int
    columns: tuple[tuple[Stored, int], ...]
    fields: tuple[str, ...]
    has_more_fields: bool
    traits: dict[str, int]
    null_fields: frozenset[str]
    foreign_format: ForeignFormat | None
    part_bytes: int | None
    has_rows: bool
    has_removable_rows: bool
    is_table: bool
    has_updates: bool

    @property
    def offsets(self) -> range:
        """The offsets."""
        return range(self.first, self.last.offset + 1)

    @property
    def weight(self) -> int:
        """The number of records, or more if they are large."""
        return max(self.records, self.size // RECORD_BYTES)

    @property
    def is_mostly_large(self) -> bool:
        """Whether most bytes are those of large records, such as images, which a file would only keep twice."""
        return 2 * self.large_size > self.size


def traits_of_all(summaries: Sequence[Summary], fields: set[str]) -> dict[str, Trait]:
    """Returns the traits that some fields have in several parts together."""
    several = []
    for one in summaries:
        several.append({field: Trait(found) for field, found in one.traits.items() if field in fields})
        if one.has_more_fields:
            several.append(dict.fromkeys(fields.difference(column.field for column, _ in one.columns), Trait.MISFITS))
    return united(*several)


def count_values(summaries: Sequence[Summary]) -> Counter[Stored]:
    """Returns how many values each column has in several parts together."""
    counts: Counter[Stored] = Counter()
    for one in summaries:
        counts.update(dict(one.columns))
    return counts


def joined(summaries: Sequence[Summary]) -> Summary:
    """Returns the summary of parts that follow each other."""
    columns = count_values(summaries)
    fields = tuple(dict.fromkeys(itertools.chain.from_iterable(one.fields for one in summaries)))
    has_more_fields = len(fields) > COLUMNS_MAX or any(one.has_more_fields for one in summaries)
    traits = traits_of_all(summaries, {column.field for column in columns}.union(() if has_more_fields else fields))
    return Summary(
        first=summaries[0].first,
        last=summaries[-1].last,
        records=sum(one.records for one in summaries),
        oldest=min(one.oldest for one in summaries),
        newest=max(one.newest for one in summaries),
        size=sum(one.size for one in summaries),
        large_size=sum(one.large_size for one in summaries),
        columns=tuple(columns.items()),
        fields=fields[:COLUMNS_MAX],
        has_more_fields=has_more_fields,
        traits={field: int(found) for field, found in traits.items()},
        null_fields=frozenset(sorted({field for one in summaries for field in one.null_fields})[:COLUMNS_MAX]),
        foreign_format=summaries[0].foreign_format,
        part_bytes=max((one.part_bytes for one in summaries if one.part_bytes is not None), default=None),
        has_rows=any(one.has_rows for one in summaries),
        has_removable_rows=any(one.has_removable_rows for one in summaries),
        is_table=any(one.is_table for one in summaries),
        has_updates=any(one.has_updates for one in summaries),
    )


@functools.lru_cache(_CACHED_NAMES)
def _name_of(field: str, column_type: ColumnType) -> str:
    # DuckDB ignores letter case, and a field may have any name.
    return f"{column_type}_{hashlib.blake2b(field.encode(errors='surrogatepass'), digest_size=10).hexdigest()}"
