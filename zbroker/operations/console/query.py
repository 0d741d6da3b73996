"""Parses the search options in the URL of a topic's page in the console, and filters records by them. Pure.

The list of records, the live tail, the plot and the export all use the same `Query`. It is no SQL query.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Annotated, Literal

import msgspec

from zbroker.client.records import Record
from zbroker.errors import InvalidRequest, UnknownPartition
from zbroker.formats.fields import MISSING, FieldReader, flatten, look_up
from zbroker.formats.filters import parse_filter
from zbroker.formats.values import as_json, is_protobuf
from zbroker.gateways.http.parameters import parse_number
from zbroker.operations.console.forms import to_bytes, visible
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.foreign_values import with_advice

POSITIONS_MAX = 4096

Text = Annotated[str, msgspec.Meta(max_length=4096)]
Positions = dict[int, int]
"""Offsets by partition."""


class Query(msgspec.Struct, frozen=True):
    """A selection of records.

    Attributes:
        partition: a number. Empty or `all`: all partitions, since each producer may place a key in its own way.
        key: the whole key. `contains`: a part of the key, the value or a header.
        where: a filter of `filters`.
        seek: where the first page is; `at` is the offset, or the time in ms since the epoch.
        before, after: the positions at which a later page ends or begins.
    """

    name: Annotated[str, msgspec.Meta(max_length=255)]
    partition: str = ""
    key: Text = ""
    encoding: Literal["text", "hex", "msgpack"] = "text"
    contains: Text = ""
    seek: Literal["newest", "oldest", "offset", "time"] = "newest"
    at: str = ""
    before: str = ""
    after: str = ""
    where: str = ""

    @property
    def field_names(self) -> tuple[str, ...]:
        """The fields that the filter looks at. Raises `InvalidRequest` if it is malformed."""
        return parse_filter(self.where).names if self.where.strip() else ()

    @property
    def filters(self) -> bool:
        """Whether some records may not match."""
        return bool(self.key or self.contains or self.where.strip())

    @property
    def backward(self) -> bool:
        """Whether the page is read towards older records."""
        return bool(self.before) or (self.seek == "newest" and not self.after)

    def partitions(self, count: int) -> list[int]:
        """The partitions to read, of a topic with so many."""
        _ = self._key(), self.field_names  # a malformed key or filter is refused even if there are no records
        if self.partition in ("", "all"):
            return list(range(count))
        if (number := parse_number(self.partition, "partition")) >= count:
            raise UnknownPartition(f"the topic has partitions 0 to {count - 1}, not {number}")
        return [number]

    def matching(self, records: list[Record], schema: TopicSchema | None = None) -> list[Record]:
        """Those records that pass the filter."""
        if (key := self._key()) is not None:
            records = [record for record in records if record.key == key]
        if part := self.contains.encode():
            contains = partial(_message_contains, schema) if is_protobuf(schema) else _contains
            records = [record for record in records if contains(record, part)]
        if self.where.strip():
            test, names = parse_filter(self.where)
            read = FieldReader(names).read
            records = [record for record in records if test(read(record.value, schema) if names else {}, record.key)]
        return records

    def misspelt(self, sample: list[Record], schema: TopicSchema | None = None) -> str:
        """A sentence about a field of the filter that none of some records has, or nothing."""
        found = [FieldReader(self.field_names).read(record.value, schema) for record in sample]
        for name in self.field_names if sample else ():
            if all(look_up(one, name) is MISSING for one in found):
                names = [*dict.fromkeys(other[:60] for one in found for other, _ in islice(flatten(one), 12))][:12]
                others = f"it has {', '.join(names)}" if names else "its values are not objects in JSON or MessagePack"
                sentence = f"A sample of the records has no field {name}; {others}"
                return visible(with_advice(sentence, (record.value for record in sample), schema) + ".")
        return ""

    def _key(self) -> bytes | None:
        return to_bytes(self.key, self.encoding, "key") if self.key else None


def _contains(record: Record, part: bytes) -> bool:
    if part in (record.value or b"") or part in (record.key or b""):
        return True
    return bool(record.headers) and any(
        part in b"%b=%b" % (name.encode(), value or b"") for name, value in record.headers
    )


def _message_contains(schema: TopicSchema, record: Record, part: bytes) -> bool:
    """Returns whether a record has some text, as it is stored or as the console shows its Protobuf message."""
    return _contains(record, part) or (record.value is not None and part in as_json(record.value, schema))


def parse_positions(text: str) -> Positions:
    """The positions in an address or an event's id.

    >>> parse_positions(format_positions({0: 17, 3: 2**60 + 1}))
    {0: 17, 3: 1152921504606846977}
    """
    if text.count("_") >= POSITIONS_MAX:
        raise InvalidRequest(f"an address has at most {POSITIONS_MAX} positions, as a topic has partitions")
    pairs = [pair.partition("-") for pair in text.split("_") if pair]
    return {parse_number(number, "partition"): parse_number(offset, "offset") for number, _, offset in pairs}


def format_positions(positions: Positions) -> str:
    """Positions as text that needs no escapes in an address."""
    return "_".join(f"{number}-{offset}" for number, offset in positions.items())
