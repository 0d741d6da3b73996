"""Encodes and reads the producer ids of an app's earlier tasks, which the app's registry topic stores.

An app recognises its own records in an output topic by their producer id. A task's id is in its commit log, which a
reset deletes. So the ids are saved in the registry before that (`worker.own_records`). A pipeline that begins again can
then withdraw the rows that its predecessors have left in a table, without touching those of other writers.

An id is *irreplaceable* if its task's input had already lost records at the reset, or if that could not be checked. Its
results could not be computed again, so they are not withdrawn to make room for new ones.
"""

from __future__ import annotations

import msgspec

from zbroker.protocol.batch import DECODE_ERRORS, PayloadRecord
from zbroker.streams.task.partition import partitions_of
from zbroker.streams.task.scheduler import Scheduler

WRITERS_KEY = b""
IRREPLACEABLE_HEADER = "irreplaceable"
"""A header, since the record's value is a plain list of ids."""


class FormerWriters(msgspec.Struct):
    """The producer ids of an app's earlier tasks, the oldest first. `irreplaceable` is a subset of `ids`."""

    ids: list[int] = []
    irreplaceable: set[int] = set()

    @classmethod
    def decode(cls, record: PayloadRecord) -> FormerWriters:
        """Returns the ids in a registry's record."""
        header = dict(record.headers).get(IRREPLACEABLE_HEADER)
        try:
            ids = msgspec.json.decode(record.value or b"[]", type=list[int])
            return cls(ids, msgspec.json.decode(header or b"[]", type=set[int]))
        except DECODE_ERRORS:
            return cls()  # the records of unknown writers are never deleted

    def encode(self) -> PayloadRecord:
        """Returns the record for a registry."""
        headers = ((IRREPLACEABLE_HEADER, msgspec.json.encode(sorted(self.irreplaceable))),)
        return PayloadRecord(0, WRITERS_KEY, msgspec.json.encode(self.ids), headers)


async def former_writers(registry: str, scheduler: Scheduler) -> FormerWriters:
    """Returns the producer ids that a registry remembers."""
    latest = PayloadRecord(0, WRITERS_KEY, None, ())

    def on_records(records: list[PayloadRecord]) -> None:
        nonlocal latest
        latest = next((one for one in reversed(records) if one.key == WRITERS_KEY and one.value), latest)

    for partition in await partitions_of(scheduler, [registry]):
        ends = await partition.offsets()
        await partition.scan(ends.log_start_offset, ends.offset, on_records)
    return FormerWriters.decode(latest)
