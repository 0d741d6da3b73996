"""Clients that write, count, lock and work until they are stopped, and the record of what they were told.

Each client is a generator that yields after each step. All run in this process, so their times share one clock.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from time import monotonic, sleep
from typing import NamedTuple

from gateways.plain.relaying import Stopped
from support.patience import PATIENCE

from zbroker import Conflict, KeyValueTable, LeaseLost, Producer, QueueWorker

TOPIC, TABLE, QUEUE = "parts", "settings", "checks"
"""The topic's records are also the queue's jobs."""
COUNTER, LOCK = "counter", "oven"
TTL_S = LEASE_S = 6
"""Long enough to outlast one lost reply."""
TURN_S = 0.05
LONG_JOBS = ABANDONED_JOBS = 1 / 50


class Turn(NamedTuple):
    """A time in which a client may count on the lock."""

    begin: float
    end: float
    fencing_number: int
    client: str


class Run(NamedTuple):
    """A run of a job. Its lease was last renewed no earlier than `renewed`."""

    began: float
    renewed: float
    job: str
    is_finished: bool
    client: str


class History:
    def __init__(self):
        self.written = []
        self.counted = []
        self.turns = []
        self.runs = []


class PlainClient:
    """Uses an example's `ask` as the reference says."""

    def __init__(self, name, history, relay):
        self._name = name
        self._history = history
        self._relay = relay
        self._ask = relay.ask

    def write(self):
        (ticket,) = self._ask("ticket", TOPIC)
        for number in itertools.count():
            value = f"{self._name} {number}"
            ticket, _place = self._ask("produce", ticket, self._name, value)
            self._history.written.append(value)
            yield

    def count(self):
        (ticket,) = self._ask("ticket", TABLE)
        while True:
            revision, *value = self._ask("get", TABLE, COUNTER)
            count = int(value[0]) + 1 if value else 1
            ticket, *stored = self._ask("put", ticket, COUNTER, revision, count)
            if stored:
                self._history.counted.append(count)
                yield

    def lock(self):
        (ticket,) = self._ask("ticket", TABLE)
        while True:
            asked = monotonic()
            ticket, *taken = self._ask("lock", ticket, LOCK, f"ttl={TTL_S}")
            if not taken:
                continue
            begin = monotonic()
            lock, fencing_number = taken
            sleep(TURN_S)
            try:
                asked_again = monotonic()
                (lock,) = self._ask("hold", lock)
                asked = asked_again
            except Stopped as error:
                if "is lost" not in str(error):
                    raise
            end = min(monotonic(), asked + 0.9 * TTL_S)
            self._history.turns.append(Turn(begin, end, int(fencing_number), self._name))
            self._ask("leave", lock)
            yield

    def work(self):
        cursor = ""
        while True:
            cursor = cursor or self._ask("consume", TOPIC, f"queue={QUEUE}")[0]
            renewed = monotonic()
            cursor, *job = self._ask("fetch", cursor)
            if job:
                began = monotonic()
                duration = 1.5 * LEASE_S if random.random() < LONG_JOBS else 0
                while monotonic() < began + duration:
                    sleep(LEASE_S / 3)
                    asked, said = monotonic(), self._relay.said()
                    (cursor,) = self._ask("hold", cursor)
                    if "may run twice" in self._relay.said().removeprefix(said):
                        break
                    renewed = asked
                if random.random() < ABANDONED_JOBS:
                    cursor = ""  # as if the worker had died
                self._history.runs.append(Run(began, renewed, job[2], bool(cursor), self._name))
            yield


class LibraryClient:
    """Uses the Python package."""

    def __init__(self, name, history, servers, key):
        self._name = name
        self._history = history
        self._servers = servers
        self._key = key

    def write(self):
        with Producer(self._servers, key=self._key) as producer:
            for number in itertools.count():
                value = f"{self._name} {number}"
                producer.send(TOPIC, value, key=self._name).result(PATIENCE)
                self._history.written.append(value)
                yield

    def count(self):
        with KeyValueTable(self._servers, TABLE, key=self._key, request_timeout=PATIENCE) as table:
            while True:
                record = table.get(COUNTER)
                count = int(record.value) + 1 if record else 1
                try:
                    if record:
                        table.put(COUNTER, str(count), expected=record.offset)
                    else:
                        table.create(COUNTER, str(count))
                except Conflict:
                    continue
                self._history.counted.append(count)
                yield

    def lock(self):
        with KeyValueTable(self._servers, TABLE, key=self._key, request_timeout=PATIENCE) as table:
            while True:
                with contextlib.suppress(LeaseLost), table.lock(LOCK, ttl=TTL_S, timeout=PATIENCE) as lock:
                    begin = monotonic()
                    expiry = begin + lock.time_left
                    sleep(TURN_S)
                    self._history.turns.append(Turn(begin, min(monotonic(), expiry), lock.fencing_number, self._name))
                yield

    def work(self):
        with QueueWorker(self._servers, TOPIC, queue=QUEUE, key=self._key) as worker:
            renewed = monotonic()
            while True:
                for job in worker.take(timeout=1):
                    run = Run(monotonic(), renewed, job.value.decode(), True, self._name)
                    self._history.runs.append(run)
                    renewed = monotonic()
                    job.ack()
                yield
