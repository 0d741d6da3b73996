"""Stores what the processes of `zbroker notify`, its *copies*, share with each other, in a table in the cluster.

Several copies may run, so that a failed machine is reported too, but people should hear of each problem only once. So
the table has a row with each URL's *ledger*: the last message about each problem (`tracker`). A copy takes the URL's
lock, reads the ledger, sends what is still new, and writes the ledger. No copy has to be elected, and a copy that
cannot reach the URL leaves the message to the others.

Two further kinds of rows outlast a restart:

- For each `--silent` option, for how long each key has been silent (`silence`). It needs no lock, since any copy's
  count will do.
- For each `--group`, the time from which each topic's records are to be sent (`alarm_starts`).
"""

from __future__ import annotations

import contextlib
import string
import zlib
from collections.abc import Iterator
from typing import NamedTuple, TypeVar

import msgspec

from zbroker.client.records import Record
from zbroker.client.table.table import KeyValueTable
from zbroker.errors import LeaseLost, TopicExists, UnknownTopic
from zbroker.operations.notify.context import Context
from zbroker.operations.notify.ledger_format import StoredItem, from_stored, to_stored
from zbroker.operations.notify.silence import Silence, Silences
from zbroker.operations.notify.tracker import Ledger
from zbroker.shared.topics import NOTIFY_TOPIC_PREFIX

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
        return []  # at worst, open problems are reported again, or a silent key is reported later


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

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Keeps other copies from changing the row during a block. Read the row first, which creates the table."""
        with (
            contextlib.suppress(LeaseLost),
            self._table.lock(f"{self._key}.lock", ttl=LOCK_TTL_S, timeout=LOCK_WAIT_S),
        ):
            yield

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
        return from_stored(self._get(list[StoredItem]))

    def write(self, ledger: Ledger) -> None:
        """Replaces the ledger. The caller has the lock."""
        self._put(to_stored(ledger))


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


class Start(NamedTuple):
    """When a copy first ran with a `--topic` option.

    Attributes:
        time_ms: since the epoch; None if that is not known.
        topic_id: the first id that a copy has seen; empty until then.
    """

    time_ms: int | None
    topic_id: str


class SavedStarts(_Row):
    """The row of one `--group`, with the start of each topic."""

    def __init__(self, context: Context, topic: str, group: str) -> None:
        super().__init__(context, topic, f"starts/{group}")
        self._group = group

    def read(self) -> dict[str, Start]:
        """Returns the starts."""
        return dict(self._get(list[tuple[str, Start]]))

    def read_released(self, topic: str) -> Start | None:
        """Returns the start that follows from an earlier release's rows, or None if it has not watched the topic."""
        ids = _decode(self._table.get(f"topic/{self._group}/{topic}"), list[str])
        refused_ms = _decode(self._table.get(f"refused/{self._group}/{topic}"), list[int])
        if not ids and not refused_ms:
            return None
        return Start(min(refused_ms, default=None), ids[-1] if ids else "")

    def write(self, starts: dict[str, Start]) -> None:
        """Replaces the starts. The caller has the lock."""
        self._put(list(starts.items()))
