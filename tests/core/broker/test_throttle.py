"""The buckets of users with a rate, in simulated time."""

from __future__ import annotations

import random
from collections import defaultdict
from functools import partial

import pytest

from zbroker.core.broker.throttle import LATE_MS, Request, Throttle
from zbroker.protocol.messages import User
from zbroker.shared.security.rights import ADMIN

RATE = 100_000
ROBOT = User(name="robot", rate=RATE)


class Node:
    def __init__(self, memory=1 << 30):
        self.throttle, self.now = Throttle(memory), 10_000
        self.throttle.on_users({"robot": ROBOT})
        self.bucket = self.throttle.users["robot"].write
        self.started, self.refused = [], []

    def add(self, lane, label, size, *, wait=5000, may_refuse=True):
        start, refuse = partial(self.started.append, label), partial(self.refused.append, label)
        self.bucket.add(lane, Request(size, size, self.now + wait, start, refuse if may_refuse else None), self.now)

    def run(self, ms):
        end = self.now + ms
        while self.now < end:
            self.now = min(end, self.now + 100, max(self.now + 1, self.throttle.due or end))
            self.throttle.on_tick(self.now)


def test_a_user_below_its_rate_never_waits():
    node = Node()
    for number in range(100):
        node.add("a", number, RATE // 10)
        assert node.started[-1] == number
        node.run(100)
    assert (node.throttle.slowed(ADMIN, node.now), node.bucket.slowed_ms, node.throttle.due) == ([], 0, None)


def test_a_quiet_program_waits_for_one_batch_of_a_flood_with_its_key():
    node = Node()
    for number in range(6):
        node.add("flood", number, RATE)
    node.add("quiet", "q", 1024)
    node.run(4500)
    assert node.started == [0, 1, 2, "q", 3, 4, 5]
    assert [(one.user, one.direction) for one in node.throttle.slowed(ROBOT, node.now)] == [("robot", "write")]
    assert node.throttle.slowed(User(name="other"), node.now) == []
    assert node.bucket.slowed_ms == pytest.approx(4000, abs=200)


def test_a_sender_of_one_small_batch_at_a_time_counts_as_slowed():
    node = Node()
    for number in range(300):
        node.add("a", number, 1024)
        while len(node.started) <= number:
            node.run(1)
    assert node.throttle.slowed(ADMIN, node.now)[0].ago == 0


def test_a_write_that_crosses_a_refusal_is_refused_too():
    node = Node()
    node.add("a", 0, 10 * RATE)
    node.add("a", 1, 1024, wait=100)
    node.add("a", 2, 1024)
    node.run(100)
    node.add("a", 3, 1024)
    node.run(LATE_MS)
    node.add("a", 1, 1024, wait=10_000)
    node.run(10_000)
    assert (node.started, node.refused) == ([0, 1], [1, 2, 3])


def test_what_cannot_be_refused_is_written_in_order_when_there_is_no_room():
    node = Node(memory=4 * RATE)
    for number in range(20):
        node.add("a", number, RATE // 2, may_refuse=False)
    node.run(6000)
    assert node.started == list(range(20))


def test_the_end_of_a_rate_sends_back_what_waits():
    node = Node()
    node.add("a", 0, 100 * RATE)
    node.add("a", 1, RATE)
    node.throttle.on_users({"robot": User(name="robot")})
    assert "robot" in node.throttle.users  # or the next write would overtake
    node.run(1)
    assert (node.refused, node.throttle.users, node.throttle.due) == ([1], {}, None)


@pytest.mark.parametrize("seed", range(10))
def test_a_flood_gets_its_rate_in_order_within_the_memory(seed):
    chance = random.Random(seed)
    node, lanes, largest = Node(memory=16 * RATE), range(chance.randint(1, 8)), chance.choice([2000, RATE, 3 * RATE])
    sizes = defaultdict(lambda: chance.randint(1024, largest))
    done, sent, answered, paused = (dict.fromkeys(lanes, 0) for _ in range(4))
    seconds, total = 60, 0
    for _ in range(seconds * 20):
        for lane in lanes:
            if paused[lane] and answered[lane] == sent[lane]:  # as a producer: again from the first that was refused
                sent[lane] = answered[lane] = done[lane]
                paused[lane] = 0
            while not paused[lane] and sent[lane] - answered[lane] < 5:
                node.add(lane, (lane, sent[lane]), sizes[lane, sent[lane]])
                sent[lane] += 1
        assert node.throttle._memory.used <= 4 * RATE
        node.run(25)
        for lane, number in node.started:
            assert number == done[lane]
            done[lane], answered[lane], total = number + 1, answered[lane] + 1, total + sizes[lane, number]
        for lane, _ in node.refused:
            answered[lane], paused[lane] = answered[lane] + 1, 1
        node.started.clear()
        node.refused.clear()
        node.now += 25
    assert 0.9 * seconds * RATE < total <= (seconds + 1) * RATE + largest


@pytest.mark.parametrize(("clients", "size", "wait"), [(12, RATE, 5000), (32, RATE // 4, 5000), (8, RATE, 1000)])
def test_clients_get_equal_turns_though_a_round_takes_longer_than_a_request_may_wait(clients, size, wait):
    node, sent = Node(), [0] * clients
    while len(node.started) < 4 * clients:
        for client in range(clients):
            if sent[client] == node.started.count(client) + node.refused.count(client):
                sent[client] += 1
                node.add(client, client, size, wait=wait)
        node.run(100)
    assert min(map(node.started.count, range(clients))) >= 3
