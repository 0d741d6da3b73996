"""Defines the names and the footers of an archive's Parquet files. Pure.

A name says which offsets of which partition a file has, so that a listing of the folder is enough for most decisions.
For example, `2026-03-03_p0_000017_g1_1200-2399.parquet` is the 17th file of partition 0, and has the offsets 1200 to
2399 of generation 1. The date lets users delete old files by name. The footer has what a bridge needs to continue after
the file, and what a query needs to explain missing records.

This is a released format: add to it, and change nothing.
"""

from __future__ import annotations

import hashlib
import re
from datetime import date, timedelta
from typing import NamedTuple, TypeVar

import msgspec

from zbroker.client.positions import Position
from zbroker.data.archive.store import ArchiveError
from zbroker.protocol.messages import ProtobufSchema, Topic, TopicSchema
from zbroker.protocol.timestamps import CLOCK_SET_MS

FORMAT = 2
"""The newest format. Only a layout may need more than format 1."""
FOOTER_KEY = b"zbroker"
"""The entry of a Parquet file's metadata."""

NAME_LAG_MS = 2 * 86_400_000
"""A name has the first record's date only if the newest record is at most so far from it. Otherwise a user who deletes
old files by their names would delete recent records."""

T = TypeVar("T")

_VERSION_MAX = 99_999
_DAYS_MAX = (date.max - date(1970, 1, 1)).days
_DATA = re.compile(r"(\d{4}-\d\d-\d\d)_p(\d+)_(\d+)_g(\d+)_(\d+)-(\d+)(_misfits)?\.parquet", re.ASCII)
_COLUMNS = re.compile(r"0_columns_\d{5}\.parquet", re.ASCII)


class DataFile(NamedTuple):
    """What a file's name says.

    Attributes:
        day: the date of `naming_time`, in UTC.
        number: counts the partition's files from 1.
        generation: counts from 1, and grows where the offsets do not continue those of the previous file.
        first, end: the offsets that the file covers, without `end`. Markers and compaction leave offsets unused.
    """

    day: str
    partition: int
    number: int
    generation: int
    first: int
    end: int
    has_misfits: bool = False

    @property
    def name(self) -> str:
        """The file's name, such as `2026-03-03_p0_000017_g1_1200-2399.parquet`."""
        suffix = "_misfits" if self.has_misfits else ""
        place = f"p{self.partition}_{self.number:06}_g{self.generation}"
        return f"{self.day}_{place}_{self.first}-{self.end - 1}{suffix}.parquet"


class Generation(msgspec.Struct, frozen=True):
    """A run of a partition's offsets.

    Attributes:
        first, end: the offsets that its files would cover if nothing was lost or deleted, without `end`.
        shared_ends: those of the `Lineage` of the topic from which it was last continued.
    """

    number: int
    first: int
    end: int
    shared_ends: dict[str, int]

    @property
    def topic_id(self) -> str:
        """The id of the topic from which it was last continued."""
        return list(self.shared_ends)[-1]

    @property
    def ancestors(self) -> list[str]:
        """The ids of the topics from which that topic was restored."""
        return list(self.shared_ends)[:-1]


class Footer(msgspec.Struct, frozen=True):
    """What a file with records says about itself and its partition.

    Attributes:
        positions: how far the partition's files have got, up to this file, in each topic that has had this name. The
            last position is behind this file's last record.
        misfits: by column, how many values of this file did not fit, with those of rows that were erased since.
        generations: all of the partition's generations, up to this file. Empty in older files.
        removed: the start and the end of the offsets within which compaction had removed records. None in older files.
        arrival: when the leader got the file's first record, in ms. None in older files.
        encoding: that of the topic's schema, or "json" without a schema. None in older files.
        partitions: how many the topic had. None in older files.
        earlier_until: the newest timestamp of the generation's earlier records, whether or not they were archived.
            None if it is not known, and in older files.
        written: when the bridge wrote the file, in ms. None in older files.
        schema_digest: identifies the Protobuf schema that filled the columns. None without it, and in older files.
        erasures: the marks of the latest erasures that have been applied to the file. Empty in older files.
    """

    positions: tuple[Position, ...]
    compacted: bool = False
    misfits: dict[str, int] = {}
    generations: tuple[Generation, ...] = ()
    removed: tuple[int, int] | None = None
    arrival: int | None = None
    encoding: str | None = None
    partitions: int | None = None
    earlier_until: int | None = None
    written: int | None = None
    schema_digest: str | None = None
    erasures: tuple[str, ...] = ()


class _Envelope(msgspec.Struct):
    format: int
    content: msgspec.Raw = msgspec.Raw(b"null")


def encode(content: object, version: int = 1) -> bytes:
    """Returns a footer, a layout or another value as JSON that names the format's version."""
    return msgspec.json.encode({"format": version, "content": content})


def decode(data: bytes, kind: type[T], where: str) -> T:
    """Reverses `encode`. Raises `ArchiveError` if the data is damaged, or has a later format."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.format > FORMAT:
            raise ArchiveError(
                f"{where} has format {envelope.format}, and this version of zbroker reads format {FORMAT}; upgrade it"
            )
        return msgspec.json.decode(envelope.content, type=kind)
    except msgspec.DecodeError as error:
        raise ArchiveError(f"{where} is damaged, or was not written by zbroker ({error}); restore it") from None


def parse_name(name: str) -> DataFile | None:
    """Returns what a name says, or None if it is not the name of a file with records."""
    found = _DATA.fullmatch(name)
    if found is None:
        return None
    partition, number, generation, first, last = map(int, found.groups()[1:6])
    return DataFile(found[1], partition, number, generation, first, last + 1, bool(found[7]))


def encoding_of(topic: Topic) -> str:
    """Returns how a topic's values are encoded, as a footer says it."""
    return "json" if topic.schema is None else topic.schema.encoding


def schema_digest(schema: TopicSchema | None) -> str | None:
    """Returns a hash of a Protobuf schema. Other encodings get None, since their values name their own fields."""
    if not isinstance(schema, ProtobufSchema):
        return None
    return hashlib.sha256(schema.message.encode() + b"\0" + schema.descriptors).hexdigest()


def naming_time(first: int, newest: int, now: int) -> int:
    """Returns the time in a file's name: that of its first record, unless a cleanup by name would come too early."""
    if newest < CLOCK_SET_MS:
        return max(newest, now)
    if now >= CLOCK_SET_MS:
        newest = min(newest, now)
    return first if abs(newest - first) <= NAME_LAG_MS else newest


def day_of(timestamp: int) -> str:
    """Returns the date of a time in ms, as a name has it."""
    days = min(max(0, timestamp // 86_400_000), _DAYS_MAX)
    return (date(1970, 1, 1) + timedelta(days)).isoformat()


def columns_name(version: int) -> str:
    """Returns the name of the file that has a layout's columns and no rows.

    pandas and Polars take a folder's columns from its first file. So these names sort first, the newest before all.
    """
    return f"0_columns_{_VERSION_MAX - version:05}.parquet"


def is_columns_name(name: str) -> bool:
    """Returns whether `columns_name` makes such a name."""
    return _COLUMNS.fullmatch(name) is not None
