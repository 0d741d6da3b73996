"""Writes a table's keys under HTTP's conditions `If-Match` and `If-None-Match` (RFC 9110, section 13).

A key's *revision* is the offset of its newest record, and its ETag has that revision. A conditional write checks the
condition against an up-to-date copy of the table, and then writes by compare-and-set on the revision that it has seen.
If another client was faster, it checks again. So a client that sends the ETag which it has read in `If-Match` cannot
overwrite another client's change. A write without a condition is not checked.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

from zbroker.client.records import Record
from zbroker.client.table.writer import ABSENT
from zbroker.errors import Conflict, NotReady
from zbroker.gateways.reading.tables import CachedTable, TableMemory
from zbroker.gateways.web.client import WebClient

ATTEMPTS_MAX = 5
"""Of a write whose condition, such as `If-Match: *`, still holds after another client has changed the key."""

_memory = TableMemory(is_strict=False)
"""Of all logins."""


def etag_of(revision: int, value: bytes) -> str:
    """Returns a value's entity tag. It has a checksum, since a table that is made again uses the same revisions."""
    return f'"{revision}-{zlib.crc32(value):08x}"'


def names(header: str, record: Record | None) -> bool:
    """Returns whether `If-Match` or `If-None-Match` names a key's present record.

    A revision alone does too. Quotes are optional, since shells remove them, and proxies make tags weak.
    """
    if record is None:
        return False
    tags = {tag.strip().removeprefix("W/").strip('"') for tag in header.split(",")}
    return not tags.isdisjoint(("*", str(record.offset), etag_of(record.offset, record.value).strip('"')))


class Conditions(NamedTuple):
    """The headers `If-Match` and `If-None-Match`."""

    match: str | None
    none_match: str | None

    def check(self, record: Record | None) -> None:
        """Raises `Conflict` unless they hold for a key's present record."""
        fails_match = self.match is not None and not names(self.match, record)
        fails_none_match = self.none_match is not None and names(self.none_match, record)
        if fails_match or fails_none_match:
            found = "no value" if record is None else f"a value with the ETag {etag_of(record.offset, record.value)}"
            raise Conflict(f"{'If-Match' if fails_match else 'If-None-Match'} does not hold: the key has {found}")


class Table(CachedTable):
    """One user's copy of a table, with conditional writes."""

    def __init__(self, client: WebClient, name: str) -> None:
        super().__init__(client, name, _memory)

    async def write(self, key: bytes, value: bytes | None, conditions: Conditions) -> int:
        """Sets or deletes a key's value, and returns the new revision. Raises `Conflict` if a condition fails."""
        async with self.locked():
            if conditions == (None, None):
                return await self._client.run(self.writer.write(key, value, None))
            for _ in range(ATTEMPTS_MAX):
                await self._client.run(self.reader.catch_up())
                record = self.record_of(key)
                conditions.check(record)
                revision = ABSENT if record is None else record.offset
                try:
                    return await self._client.run(self.writer.write(key, value, revision))
                except Conflict as error:
                    if error.outcome_unknown:
                        raise
        raise NotReady(f"other clients have changed the key before each of {ATTEMPTS_MAX} attempts; try again")
