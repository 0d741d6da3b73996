"""Keeps the ledger of one URL in a table of the cluster, where all copies of the command find it.

A copy takes the URL's lock, reads the ledger, tells what is still news, and writes the ledger. So no copy has to be
elected, and a copy that cannot reach the service leaves the message to the others.

The table also has a row with the saved silences of each `--silent` option. It needs no lock: any copy's count will do.
A row for each `--topic` option shows whether the topic was created, or created again, while no copy ran.
"""

from __future__ import annotations

import contextlib
import string
import zlib
from collections.abc import Iterator
from typing import TypeVar

import msgspec

from zbroker import KeyValueTable, Record
from zbroker.errors import LeaseLost, TopicExists, UnknownTopic
from zbroker.notify.context import Context
from zbroker.notify.problems import ProblemId
from zbroker.notify.silence import Silence, Silences
from zbroker.notify.tracker import Entry, Ledger
from zbroker.topics import NOTIFY_TOPIC_PREFIX

LOCK_TTL_S = 15.0
LOCK_WAIT_S = 60.0
"""How long a copy waits for another copy's delivery, before it takes that copy to be stuck."""

Item = TypeVar("Item")


def ledger_topic(cluster_id: str) -> str:
    """Returns the table's topic. With a fixed name, the topic of a new cluster would make a restore into it fail."""
    return NOTIFY_TOPIC_PREFIX + cluster_id[:8]


def _decode(record: Record | None, shape: type[list[Item]]) -> list[Item]:
    if record is None:
        return []
    try:
        return msgspec.json.decode(zlib.decompress(record.value), type=shape)
    except (msgspec.DecodeError, zlib.error):
        return []  # at worst, open problems are told again, or a silent key is told later


class _Row:
    """A row of the table, which holds a list. Every method raises `ZBrokerError` if the cluster cannot serve it."""

    def __init__(self, context: Context, topic: str, key: str) -> None:
        self.topic = topic
        self._context = context
        self._key = key
        self._table = KeyValueTable(context.settings.servers, topic, request_timeout=context.settings.timeout)

    def close(self) -> None:
        """Closes the table."""
        self._table.close()

    def _get(self, shape: type[list[Item]]) -> list[Item]:
        """Returns the row. Creates the table if it is missing."""
        try:
            record = self._table.get(self._key)
        except UnknownTopic:
            with contextlib.suppress(TopicExists):
                self._context.admin.create_topic(self.topic, 1, cleanup="compact")
            record = self._table.get(self._key)
        return _decode(record, shape)

    def _put(self, items: list[Item]) -> None:
        # Compressed, so that thousands of silent keys fit into a batch.
        self._table.put(self._key, zlib.compress(msgspec.json.encode(items)))


class SharedLedger(_Row):
    """The row of one URL. Its key is the URL's id."""

    def read(self) -> Ledger:
        """Returns the ledger."""
        return dict(self._get(list[tuple[ProblemId, Entry]]))

    def write(self, ledger: Ledger) -> None:
        """Replaces the ledger. The caller has the lock."""
        self._put(list(ledger.items()))

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Keeps other copies from telling this URL anything during a block."""
        with (
            contextlib.suppress(LeaseLost),
            self._table.lock(f"{self._key}.lock", ttl=LOCK_TTL_S, timeout=LOCK_WAIT_S),
        ):
            yield


class SavedSilences(_Row):
    """The row of one `--silent` option. Its key ends with a dot and the limit."""

    def read(self) -> Silences:
        """Returns the silences."""
        return dict(self._get(list[tuple[str, Silence]]))

    def read_newest(self) -> Silences:
        """Returns the topic's silences that were saved last, with any limit."""
        prefix = self._key.rstrip(string.digits).encode()
        rows = [row for row in self._table.records(prefix) if row.key.removeprefix(prefix).isdigit()]
        newest = max(rows, key=lambda row: row.offset, default=None)
        return dict(_decode(newest, list[tuple[str, Silence]]))

    def write(self, silences: Silences) -> None:
        """Replaces the silences."""
        self._put(list(silences.items()))


class FirstTopicIds(_Row):
    """The row of one `--topic` option: the topic's id when the option was first used.

    If the topic was missing then, that id is empty, and the first real id follows it.
    """

    def note(self, topic_id: str) -> list[str]:
        """Returns the saved ids. Adds `topic_id` first if the row has no real id yet."""
        saved = self._get(list[str])
        if not any(saved) and topic_id not in saved:
            saved.append(topic_id)
            self._put(saved)
        return saved


class RefusedStart(_Row):
    """The row of a `--topic` option that a copy was forbidden to read: the start time of the first such copy."""

    def read(self) -> int | None:
        """Returns the time in milliseconds since the epoch, or None if no copy was refused."""
        return min(self._get(list[int]), default=None)

    def note(self, time_ms: int) -> int | None:
        """Returns the saved time. If there is none, saves `time_ms` and returns None."""
        saved = self.read()
        if saved is None:
            self._put([time_ms])
        return saved
