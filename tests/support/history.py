"""A partition with a committed, an aborted and an open transaction, for the tests of whatever reads."""

from __future__ import annotations

import contextlib
import time

from support.patience import PATIENCE
from zbroker import Admin, Producer
from zbroker.testing.nodes import wait_for

BEFORE = [(0, b"1"), (1, b"2")]
"""Offsets and values that can be read while the last transaction is open. Offset 3 is aborted; 2 and 4 are markers."""
AFTER = [*BEFORE, (5, b"3"), (6, b"4")]
"""The same once it is committed. Offset 6 is of no transaction."""
OPEN_AT, END = 5, 8


class _Abort(Exception):
    pass


class History:
    """Writes into a topic of one partition. Each value is its own key."""

    def __init__(self, servers, topic):
        self.topic, self.end = topic, 0
        self._stack = contextlib.ExitStack()
        self._admin = self._stack.enter_context(Admin(servers, PATIENCE))
        self._plain = self._stack.enter_context(Producer(servers))
        self._producer = self._stack.enter_context(Producer(servers, transactional_id=topic, transaction_timeout=600))
        self._block = self.transaction = None

    def write(self):
        """Leaves the last transaction open."""
        self.send(b"1").begin(b"2").commit().begin(b"-1").abort().begin(b"3").send(b"4")
        return self

    def send(self, value):
        self.end = self._plain.send(self.topic, value, value).result(PATIENCE).offset + 1
        return self

    def begin(self, *values):
        self._block = self._producer.transaction()
        self.transaction = self._block.__enter__()
        for delivery in [self.transaction.send(self.topic, value, value) for value in values]:
            self.end = delivery.result(PATIENCE).offset + 1
        return self

    def commit(self):
        return self._finish(None, None, None)

    def abort(self):
        return self._finish(_Abort, _Abort(), None)

    def _finish(self, *error):
        block, self._block = self._block, None
        block.__exit__(*error)
        self.end += 1
        wait_for(lambda: self._admin.offsets(self.topic)[0] >= self.end, PATIENCE, "the marker")
        return self

    def close(self):
        with self._stack:
            if self._block is not None:
                self._block.__exit__(_Abort, _Abort(), None)


def take(consumer, count):
    """The offsets and values of the next records."""
    records, deadline = [], time.monotonic() + PATIENCE
    while len(records) < count and time.monotonic() < deadline:
        records += consumer.poll(0.1, count - len(records))
    return [(record.offset, record.value) for record in records]
