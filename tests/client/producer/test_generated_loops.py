"""Loops around `producer.transaction(consumer, records)`, generated from seeds, with failures at every step.

Two members of a group take turns in one thread. A loop may be wrong on purpose: it then has to be told, and is started
again. However it goes, each input record has its result exactly once.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from unittest.mock import patch

import pytest
from client.producer.test_transactions_on_a_node import NAMES, expel
from support.patience import PATIENCE
from support.seeds import seeds

from zbroker import Admin, Consumer, InvalidRequest, MemberFenced, NotOwned, Producer, TransactionAborted, WaitTimedOut
from zbroker.testing.nodes import running_node

PARTITIONS = 3
VALUES = [b"%d" % number for number in range(90)]
FAULTY_STEPS = 40
FAULTS = ("raise", "raise", "raise", "expel", "restart", "rival")


class Crash(Exception):
    """The program ends, and is started again."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as admin:
        yield node.servers, admin


class Loop:
    """One run of a program, whose habits the seed chooses."""

    def __init__(self, group, name):
        self.group = group
        self.rng = rng = group.rng
        self.polls = rng.choice((1, 1, 3))
        self.block_size = rng.choice((1, 2, 100))
        self.after_failure = rng.choice(("forget", "retry", "dead-letter", "go on"))
        self.commits_at_exit = rng.random() < 0.5
        self.held = []
        on_revoked = rng.choice((None, lambda _partitions: self.flush(), lambda _partitions: self.commit()))
        self.producer = Producer(group.servers, transactional_id=f"{group.name}-{name}")
        self.consumer = Consumer(
            group.servers, group.input, group=group.name, start="earliest", auto_commit=False, on_revoked=on_revoked
        )
        self.has_named_records = False
        self.has_dropped_records = False

    def may_fail(self):
        if not self.group.is_faulty or self.rng.random() > 0.08:
            return
        fault = self.rng.choice(FAULTS)
        self.group.seen[fault] += 1
        if fault == "raise":
            raise ConnectionError
        if fault == "restart":
            raise Crash
        if fault == "rival":
            self.group.wants_rival = not self.group.wants_rival
        elif self.consumer.assignment() and self.consumer._subscription.idle_since is not None:
            expel(self.consumer)

    def step(self):
        try:
            for _ in range(self.polls):
                records = self.consumer.poll(0.02, self.rng.choice((2, 5)))  # its callback may flush
                self.held = self.held + records
            self.may_fail()
            self.flush()
        except (ConnectionError, MemberFenced):
            if self.group.is_faulty and self.rng.random() < 0.5:
                self.held = []  # wrong, if no block has failed: the next block has to say so
                self.has_dropped_records = True

    def flush(self):
        while self.held:
            records = self.held[: self.block_size]
            self.held = self.held[self.block_size :]
            if self.block(records, self.group.output):
                continue
            if self.after_failure == "forget":
                self.held = []
            elif self.after_failure == "retry":
                any(self.block(records, self.group.output) for _ in range(3))
            elif self.after_failure == "dead-letter":
                self.block(records, self.group.dead)

    def block(self, records, topic):
        """Returns whether the program is told that the block is committed."""
        self.has_named_records = True
        tx = self.producer.transaction(self.consumer, records)
        with contextlib.ExitStack() as stack:
            try:
                with tx:
                    self.may_fail()
                    for record in records:
                        tx.send(topic, record.value)
                    self.may_fail()
                    if self.group.is_faulty and self.rng.random() < 0.1:
                        stack.enter_context(patch.object(tx._shared, "settle", side_effect=WaitTimedOut("impatient")))
            except (ConnectionError, TransactionAborted, WaitTimedOut) as error:
                self.group.seen[type(error).__name__] += 1
                return tx.outcome == "committed"  # the answer may arrive just as the wait ends
        return True

    def commit(self):
        """A habit of programs without transactions."""
        if self.has_named_records:
            with contextlib.suppress(MemberFenced, NotOwned):
                self.consumer.commit()

    def close(self):
        self.held = []
        if self.commits_at_exit:
            self.commit()
        self.consumer.close()
        self.producer.close()


class Group:
    """The topics, and the programs that run."""

    def __init__(self, servers, admin, seed):
        self.servers = servers
        self.admin = admin
        self.rng = random.Random(seed)
        self.name = next(NAMES)
        self.input, self.output, self.dead = topics = [f"{self.name}-{each}" for each in ("in", "out", "dead")]
        admin.create_topics(topics, partitions=PARTITIONS)
        self.loops = {}
        self.seen = Counter()
        self.is_faulty = True
        self.wants_rival = self.rng.random() < 0.5

    def write_input(self):
        """Aborted records and markers leave gaps between the offsets."""
        with Producer(self.servers, transactional_id=self.name) as producer:
            for first in range(0, len(VALUES), 15):
                with producer.transaction() as tx:
                    for value in VALUES[first : first + 15]:
                        tx.send(self.input, value, partition=int(value) % PARTITIONS)
                with contextlib.suppress(ValueError), producer.transaction() as tx:
                    tx.send(self.input, b"aborted", partition=self.rng.randrange(PARTITIONS)).result(PATIENCE)
                    raise ValueError

    def step(self):
        for name, is_wanted in (("first", True), ("rival", self.wants_rival)):
            if is_wanted and name not in self.loops:
                self.loops[name] = Loop(self, name)
            try:
                if is_wanted:
                    self.loops[name].step()
                    continue
            except Crash:
                pass
            except InvalidRequest as error:
                if "leaves out the uncommitted offset" not in str(error):
                    raise
                self.seen["told"] += 1
            if name in self.loops:
                self.loops.pop(name).close()

    def is_done(self):
        """Whether the group's offsets are at the ends of all partitions, past the aborted records there too."""
        lags = [one.lag for one in self.admin.describe_group(self.name).offsets]
        return lags == [0] * PARTITIONS

    def results(self):
        with Consumer(self.servers, self.output, self.dead, start="earliest", until_end=True) as consumer:
            return sorted((record.value for record in consumer), key=int)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.long_cases("1")
def test_a_generated_loop_has_each_result_once(node, seed):
    group = Group(*node, seed)
    group.write_input()
    try:
        for _ in range(FAULTY_STEPS):
            group.step()
        group.is_faulty = False
        for name in [name for name, loop in group.loops.items() if loop.has_dropped_records]:
            group.loops.pop(name).close()  # if they were a partition's last records, no block follows to say so
        deadline = time.monotonic() + PATIENCE
        while not group.is_done():
            assert time.monotonic() < deadline, f"it does not finish, after {group.seen}"
            group.step()
    finally:
        for loop in group.loops.values():
            loop.close()
    assert group.results() == VALUES, group.seen
