"""Appends and replies of many partitions travel in one message, in order and within limits."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from zbroker.core.broker.partitions.bundler import Bundler
from zbroker.core.replication.leader import JOINED_MAX
from zbroker.errors import MalformedMessage
from zbroker.protocol import peer_messages
from zbroker.protocol.peer_messages import BUNDLE_MAX, AppendEntries, AppendEntriesReply, Bundle, BundleReply, unbundle
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import Observer, SimulatedCluster
from zbroker.testing.simulator.history import History, check


def append(number):
    return AppendEntries(topic_id="t", partition=number, epoch=0, session=0, base_offset=0)


def reply(number):
    return AppendEntriesReply(topic_id="t", partition=number, epoch=0, session=0)


def new_bundler():
    """Returns a bundler, and the list of what it sends, as the receiver decodes it."""
    sent = []

    def send(node, message, batches=(), is_bulk=False):
        sent.append((node, peer_messages.decode(peer_messages.encode(message)), list(batches)))

    return Bundler(send), sent


@pytest.mark.parametrize("seed", range(5))
def test_each_node_gets_its_appends_whole_and_in_order(seed):
    rng = random.Random(seed)
    bundler, sent = new_bundler()
    expected = {"a": [], "b": []}
    with bundler:
        for number in range(600):
            node = rng.choice("ab")
            sizes = rng.choices([[], [100], [100, 300], [40_000], [JOINED_MAX + 1]], [50, 300, 50, 2, 1])[0]
            batches = [rng.randbytes(size) for size in sizes]
            expected[node].append((number, b"".join(batches)))
            bundler.send_append(node, append(number), batches)
    received = {"a": [], "b": []}
    for node, message, frames in sent:
        parts = [(message, frames)]
        if isinstance(message, Bundle):
            assert len(frames[0]) <= JOINED_MAX
            parts = unbundle(message, frames)
        received[node] += [(each.partition, b"".join(batches)) for each, batches in parts]
    assert received == expected
    assert len(sent) < 30


def test_the_outermost_block_sends_and_a_lone_message_is_sent_as_it_is():
    bundler, sent = new_bundler()
    replies = [reply(number) for number in range(BUNDLE_MAX + 1)]
    with bundler:
        with bundler:
            bundler.send_append("a", append(0), [b"x", b"y"])
        assert not sent
        for each in replies:
            bundler.send_reply("b", each)
    assert sent == [
        ("b", BundleReply(replies=replies[:-1]), []),
        ("a", append(0), [b"x", b"y"]),
        ("b", replies[-1], []),
    ]


@pytest.mark.parametrize(("sizes", "frames"), [([1, 1], []), ([1, 1], [b"x"]), ([2], [b"xy"]), ([1, 1], [b"x", b"y"])])
def test_a_bundle_whose_sizes_do_not_fit_is_malformed(sizes, frames):
    with pytest.raises(MalformedMessage, match="sizes"):
        unbundle(Bundle(appends=[append(0), append(1)], sizes=sizes), frames)


class MessageCounter(Observer):
    """Counts the messages with records, and the appends with records in them."""

    def __init__(self):
        self.counts = Counter()

    def on_peer_message(self, process, node, lane, frames):
        if lane == "data" and any(frames[2:]):
            message = peer_messages.decode(bytes(frames[1]))
            self.counts["messages"] += 1
            self.counts["appends"] += len(message.appends) if isinstance(message, Bundle) else 1


@pytest.mark.slow
def test_a_busy_cluster_bundles_its_appends_and_loses_nothing_with_a_node():
    counter = MessageCounter()
    history = History()
    cluster = SimulatedCluster(1, observer=counter)
    cluster.busy = 40_000
    cluster.form()
    SimulatedAdmin("admin", cluster).create_topic("t", partitions=24)
    producer = SimulatedProducer("p", cluster, history, {"t": 24}, interval=(1000, 3000))
    SimulatedConsumer("c", cluster, history, {"t": 24})
    cluster.run(0.7)
    cluster.machines["n2"].kill()
    cluster.run(0.5)
    producer.sending = False
    cluster.run(4)
    assert check(history, drained=True) == []
    assert counter.counts["appends"] > 2 * counter.counts["messages"] > 50
