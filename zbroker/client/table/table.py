"""Provides `KeyValueTable`, which uses a compacted topic as a dict with compare-and-set, locks and watches.

`reader` keeps a copy of the table in memory, `writer` appends records, and `lease` has the protocol of locks. They
allow one operation at a time, so this module lets the application's threads take turns. Each watch has its own reader.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Literal, Self, overload

from zbroker.base.log_limits import Trouble
from zbroker.base.system.clocks import stopwatch
from zbroker.client.admin.admin import BaseAdmin
from zbroker.client.admin.operations import Operation, Result
from zbroker.client.admin.suspension import retry_if_suspended
from zbroker.client.base_client import require
from zbroker.client.consumer.consumer_settings import check_seconds
from zbroker.client.lasting_warning import grace_for
from zbroker.client.latch import check_timeout
from zbroker.client.logger import log
from zbroker.client.network.connection import Connection
from zbroker.client.records import Record
from zbroker.client.serializers import to_bytes
from zbroker.client.table.lease import TTL_MAX, TTL_MIN, Lease
from zbroker.client.table.lock import TableLock, acquire
from zbroker.client.table.reader import TableReader
from zbroker.client.table.writer import ABSENT, TableWriter
from zbroker.client.waiter import run, thread_waiter
from zbroker.errors import ClientClosed, CorruptBatch, RequestTimedOut, ZBrokerError
from zbroker.shared.security.keys import KeyOption
from zbroker.shared.topics import check_name

WATCH_BACKOFF = 0.5
"""Seconds after which a watch tries again."""
WATCH_WARNING_INTERVAL = 30.0
FORKED_WATCH = "the process forked after this watch began, and it stays with the parent; watch again in the child"


class KeyValueTable(BaseAdmin):
    """A key-value store on a topic with `cleanup=compact` and one partition. Thread-safe, and usable after a fork.

        with KeyValueTable("localhost:5550", "config") as table:
            revision = table.put("oven.limit", b"220")
            table.put("oven.limit", b"230", expected=revision)

    Keys and values are bytes or strings. Strings are encoded as UTF-8. A key's revision is the offset of its record. A
    read sees every write that completed before the read began, including writes by other clients. The whole table is
    kept in memory.

    Args:
        servers: `"host:port"` of one or more nodes, as for `Admin`.
        topic: the name of the topic.
        key: the path of a key file, as for `Admin`.
        request_timeout: seconds to wait for each answer. A conditional write, such as `put` with `expected`, is also
            retried for up to this time.

    Every call raises `UnknownTopic` if the topic is missing, and `InvalidRequest` if the topic is not compacted or has
    several partitions. If a write fails with `outcome_unknown`, the write may have taken effect, or may take effect
    later.
    """

    _new_waiter = staticmethod(thread_waiter)
    _follows_changes = True

    def __init__(
        self, servers: str | Iterable[str] | None, topic: str, *, request_timeout: float = 10.0, key: KeyOption = None
    ) -> None:
        require(isinstance(topic, str), f"topic is a topic's name, not {topic!r}")
        check_name(topic)
        check_seconds(request_timeout=request_timeout)
        self._topic = topic
        super().__init__(servers, request_timeout, key=key, client_id="zbroker-table")

    def _new_core(self) -> Connection:
        connection = super()._new_core()
        self._reader = self._new_reader(b"")
        self._writer = TableWriter(self._reader, time.time)
        self._lock = threading.Lock()
        self._next_in_line = threading.Lock()
        """Held by the thread that waits for `_lock`. Otherwise a loop of calls could keep a renewal from its turn."""
        return connection

    def _new_reader(self, prefix: bytes) -> TableReader:
        network = self._requests.network
        return TableReader(self._topic, self._timeout, time.monotonic, prefix, lambda: network.disconnects)

    def get(self, key: bytes | str) -> Record | None:
        """Returns the key's record, or None if the key has no value. The record's `offset` is the revision."""
        wanted = _as_bytes(key, "key")
        with self._locked():
            self._read(self._reader.catch_up)
            self._reader.revisions.on_read(wanted)
            return self._reader.copy.records.get(wanted)

    def records(self, prefix: bytes | str = b"") -> list[Record]:
        """Returns a consistent snapshot of the records whose keys begin with `prefix`, sorted by key."""
        wanted = _as_bytes(prefix, "prefix")
        with self._locked():
            self._read(self._reader.catch_up)
            records = self._reader.copy.records
            keys = sorted(key for key in records if key.startswith(wanted))
            for key in keys:
                self._reader.revisions.on_read(key)
            return [records[key] for key in keys]

    def items(self, prefix: bytes | str = b"") -> dict[bytes, bytes]:
        """Returns `{key: value}` for the keys that begin with `prefix`."""
        return {record.key: record.value for record in self.records(prefix)}

    def put(self, key: bytes | str, value: bytes | str, *, expected: int | None = None) -> int:
        """Sets a key's value, and returns its new revision.

        Raises:
            Conflict: the key is not at the `expected` revision. `details["revision"]` is its current revision, or None
                if the key has no value.
        """
        return self._write(key, _as_bytes(value, "value"), _check_revision(expected))

    def create(self, key: bytes | str, value: bytes | str) -> int:
        """Creates a key, and returns its revision. Raises `Conflict` if the key already has a value."""
        return self._write(key, _as_bytes(value, "value"), ABSENT)

    def delete(self, key: bytes | str, *, expected: int | None = None) -> int:
        """Deletes a key's value, if any, and returns the tombstone's offset. Raises `Conflict` like `put`."""
        return self._write(key, None, _check_revision(expected))

    def lock(
        self, key: bytes | str, *, ttl: float = 30.0, timeout: float | None = None, holder: str | None = None
    ) -> TableLock:
        """Acquires a lock on a key, and returns it. A background thread renews the lock until it is released.

            with table.lock("oven.lock", ttl=10) as lock:
                bake(lock.fencing_number)

        Args:
            ttl: seconds without a renewal after which another program may take the lock. From 1 s to one day.
            timeout: seconds to wait while someone else holds the lock. 0 tries once, and None waits forever.
            holder: the name that others see; by default the host's name and the process id.

        Raises:
            WaitTimedOut: the lock is still held by `details["holder"]`.
            Conflict: the key holds an ordinary value instead of a lock.
        """
        is_ttl = isinstance(ttl, int | float) and not isinstance(ttl, bool) and TTL_MIN <= ttl <= TTL_MAX
        require(is_ttl, f"ttl is {TTL_MIN:g} to {TTL_MAX:g} seconds, not {ttl!r}")
        check_timeout(timeout)
        if holder is None:
            holder = f"{socket.gethostname()}:{os.getpid()}"
        require(isinstance(holder, str) and holder.isprintable(), f"holder is a printable str, not {holder!r}")
        lease = Lease(
            self._reader,
            self._writer,
            _as_bytes(key, "key"),
            ttl=float(ttl),
            holder=holder,
            token=secrets.token_hex(8),
            clock=stopwatch,
        )
        return acquire(lease, self._run_in_turn, timeout)

    @overload
    def watch(self, prefix: bytes | str = b"", *, mark_ready: Literal[False] = False) -> Iterator[Record]: ...

    @overload
    def watch(self, prefix: bytes | str = b"", *, mark_ready: bool) -> Iterator[Record | None]: ...

    def watch(self, prefix: bytes | str = b"", *, mark_ready: bool = False) -> Iterator[Record | None]:
        """Yields the current records whose keys begin with `prefix`, and then every change.

        The iteration ends when the table is closed.

        A value of None means that the key was deleted. The watch can miss changes because of compaction, or because the
        topic was recreated. In that case, the watch yields the differences between the last state that it saw and the
        current state. A deletion among these differences has the offset -1.

        If the cluster goes down or the topic is deleted, a running watch logs a message and waits.

        Args:
            mark_ready: yield None once, after the current records and before the first change. None is yielded even if
                there are no current records.
        """
        self._check_open()
        reader = self._new_reader(_as_bytes(prefix, "prefix"))
        present: list[Record | None] = list(self._read(reader.changes))
        if mark_ready:
            present.append(None)
        return self._follow(reader, present, os.getpid())

    def _follow(self, reader: TableReader, present: list[Record | None], pid: int) -> Iterator[Record | None]:
        yield from present
        del present
        outage = Trouble(remind=WATCH_WARNING_INTERVAL)
        while True:
            if os.getpid() != pid:
                raise ClientClosed(FORKED_WATCH)
            try:
                yield from self._read(reader.changes)
                outage.end(time.monotonic())
            except ZBrokerError as error:
                if isinstance(error, ClientClosed) and self._closed_reason is not None:
                    return
                if not error.retriable or isinstance(error, CorruptBatch):
                    raise
                outage.grace = grace_for(error)
                if outage.note(time.monotonic()):
                    log.warning("table %r cannot be watched for now: %s; trying on", reader.topic.name, error)
                time.sleep(WATCH_BACKOFF)

    def _write(self, key: bytes | str, value: bytes | None, expected: int | None) -> int:
        encoded = _as_bytes(key, "key")
        with self._locked():
            return self._run(self._writer.write(encoded, value, expected))

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Waits for the calls of other threads, as long as the leader answers those."""
        self._check_open()  # a closed table's lock may be held for ever in a forked child
        self._wait_for(self._next_in_line)
        try:
            self._wait_for(self._lock)
        finally:
            self._next_in_line.release()
        try:
            yield
        finally:
            self._lock.release()

    def _wait_for(self, mutex: threading.Lock) -> None:
        while True:
            answers = self._reader.answers
            if mutex.acquire(timeout=min(self._timeout, threading.TIMEOUT_MAX)):
                return
            if answers == self._reader.answers:
                raise RequestTimedOut("the cluster does not answer the calls of other threads", outcome_unknown=False)

    def _run_in_turn(self, operation: Callable[[], Operation[Result]]) -> Result:
        with self._locked():
            return self._read(operation)

    def _read(self, operation: Callable[[], Operation[Result]]) -> Result:
        return retry_if_suspended(lambda: self._run(operation()), self._timeout)

    def _run(self, operation: Operation[Result]) -> Result:
        return run(self._call, operation, timeout_each_step=True)

    def close(self) -> None:
        """Closes the table.

        The table's `watch` iterations end, and its locks expire. A call that is running in another thread raises
        `ClientClosed`.
        """
        if self._closed_reason is None:
            self._stop()
            self._closed_reason = "the table was closed"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _as_bytes(text: bytes | str, what: str) -> bytes:
    is_text = isinstance(text, str | bytes | bytearray | memoryview)
    require(is_text, f"a table's {what} is bytes or str, and this is a {type(text).__name__}")
    return to_bytes(text, what) or b""


def _check_revision(expected: int | None) -> int | None:
    is_revision = expected is None or (type(expected) is int and expected >= 0)
    require(is_revision, f"expected is a revision, such as `record.offset`; found {expected!r}")
    return expected
