"""Lists the records that a topic has already, so that a repeated replay from an archive can skip them.

They are read from the topic itself and compared by content. A log of earlier runs would outlive records that have
expired, and would know nothing of the runs of earlier versions.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator, Sequence

import msgspec

from zbroker.client.consumer.consumer import Consumer
from zbroker.client.consumer.skipping import poll_skipping
from zbroker.client.periods import LATEST, Period
from zbroker.client.records import Headers, Record
from zbroker.data.bridge.endpoint import TICK_S, BridgeError, BridgeRun
from zbroker.errors import Diverged, TopicChanged

POLL_RECORDS = 5000

Fingerprint = tuple[int, bytes]
"""A record's timestamp, and a hash of the rest. With the timestamp first, neighbours in a log share a page on disk."""


def fingerprint(
    partition: int | None, timestamp: int, key: bytes | None, value: bytes | None, headers: Headers
) -> Fingerprint:
    """Returns what equal records have in common. `partition` is None if the producer chooses it."""
    content = msgspec.msgpack.encode((partition, key, value, headers))
    return timestamp, hashlib.blake2b(content, digest_size=16).digest()


class PresentRecords:
    """Fingerprints, counted because an archive may have equal records. A temporary file keeps them out of memory."""

    def __init__(self) -> None:
        self._count = 0
        self._database = sqlite3.connect("")  # its file is gone when the process ends, even by a kill
        self._database.execute(
            "create table present (time integer, hash blob, copies integer, primary key (time, hash)) without rowid"
        )

    def __len__(self) -> int:
        return self._count

    def add(self, fingerprints: Sequence[Fingerprint]) -> None:
        """Notes one copy for each fingerprint."""
        self._change(
            "insert into present values (?, ?, 1) on conflict (time, hash) do update set copies = copies + 1",
            fingerprints,
        )
        self._count += len(fingerprints)

    def take(self, wanted: Fingerprint) -> bool:
        """Removes one copy, and returns whether there was one."""
        taken = self._change(
            "update present set copies = copies - 1 where time = ? and hash = ? and copies > 0", [wanted]
        )
        self._count -= taken
        return taken > 0

    def close(self) -> None:
        """Deletes the file."""
        self._database.close()

    def _change(self, statement: str, fingerprints: Sequence[Fingerprint]) -> int:
        """Runs a statement for each fingerprint, and returns how many rows have changed."""
        try:
            return self._database.executemany(statement, fingerprints).rowcount
        except sqlite3.Error as error:
            raise BridgeError(
                f"cannot list the records that the topic has already in a temporary file ({error}); "
                "set TMPDIR to a folder with free space, or choose a shorter period"
            ) from None


def read_sink(job: BridgeRun, period: Period) -> Iterator[list[Record]]:
    """Yields the sink's records of a period. Raises `Stopped` if the job is stopped before their end."""
    settings = job.settings
    start = ("time", max(0, period.since))
    until = None if period.until == LATEST else ("time", max(0, period.until))
    consumer = Consumer(
        settings.servers,
        settings.sink.address,
        key=settings.key,
        start=start,
        until=until,
        until_end=True,
        on_out_of_range="earliest",
    )

    def poll() -> list[Record]:
        try:
            return poll_skipping(consumer, TICK_S, POLL_RECORDS, lambda *_: None)  # an unreadable record is not present
        except (Diverged, TopicChanged) as error:  # the records that were read may be gone
            raise BridgeError(f"{settings.sink} has changed while it was read ({error}); repeat the command") from None

    with consumer:
        while not consumer.ended:
            yield period.select(job.persist(poll, "cluster"))
