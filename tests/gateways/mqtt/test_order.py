"""One client's messages reach subscribers in the order of sending, across partitions and routes."""

from __future__ import annotations

import random

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import PUBACK, Will

from zbroker.gateways.mqtt.store import order
from zbroker.protocol.messages import Fetch, Produce

ROUTES = {name: name for name in "abcd"}


def send(client, *topics, qos=0):
    """Publishes a message for each letter, at once. Each payload is the topic and its number."""
    numbered = enumerate(topics, 1)
    client.send(*(packets.publish(topic, f"{topic}{number}", qos, number) for number, topic in numbered))


def words(subscriber):
    return b" ".join(subscriber.payloads()).decode()


def delay_answers(rig, monkeypatch, delay_us):
    """Has the answer to each request wait for as long as a function says."""
    submit = rig.cluster.submit

    def delayed(node, message, body, on_reply):
        submit(node, message, body, lambda *answer: rig.timeline.after(delay_us(message), lambda: on_reply(*answer)))

    monkeypatch.setattr(rig.cluster, "submit", delayed)


@pytest.fixture
def routed(new_rig):
    """A rig with a topic for each of `ROUTES`, and a subscriber to everything."""
    rig = new_rig(routes=ROUTES)
    subscriber = rig.connect("subscriber")
    subscriber.subscribe("#")
    return rig, subscriber


@pytest.mark.parametrize("seed", range(8))
def test_each_clients_order_holds_whatever_is_answered_first(new_rig, monkeypatch, seed):
    rng = random.Random(seed)
    rig = new_rig(routes={"b/#": "b"}, turn_deliveries=rng.choice((3, 25_000)))
    rig.cluster.add_partitions("mqtt", 3)
    rig.restart()
    delay_answers(rig, monkeypatch, lambda _message: rng.randrange(30_000))
    subscriber = rig.connect("subscriber")
    subscriber.subscribe("#", 0)
    clients = [rig.connect(f"c{number}") for number in range(3)]
    sent = [[] for _ in clients]
    for step in range(300):
        number = rng.randrange(3)
        sent[number].append(b"%d:%d" % (number, step))
        topic = f"{rng.choice('aab')}/{rng.randrange(8)}"
        clients[number].socket.write(packets.publish(topic, sent[number][-1], 1, step + 1))
        if rng.random() < 0.1:
            rig.cluster.produce("mqtt", [(b"a/app", b"app", ())], partition=rng.randrange(4))
        rig.run(rng.choice((0, 0, 0.005)))
    rig.run(2)
    got = subscriber.payloads()
    assert [[one for one in got if one.startswith(b"%d:" % number)] for number in range(3)] == sent
    assert [len(client.take()) for client in clients] == list(map(len, sent))


def test_a_client_that_changes_partitions_with_each_message_costs_no_more_batches_and_no_fetches(routed):
    rig, subscriber = routed
    client = rig.connect("c")
    rig.cluster.requests.clear()
    send(client, *"abcd" * 25)
    assert words(subscriber).split() == [f"{topic}{number}" for number, topic in enumerate("abcd" * 25, 1)]
    assert sum(isinstance(request, Produce) for request in rig.cluster.requests) == 4
    assert sum(isinstance(request, Fetch) and request.topic in ROUTES for request in rig.cluster.requests) <= 8


def test_a_record_that_is_fetched_before_its_commit_is_answered_keeps_its_place(routed, monkeypatch):
    rig, subscriber = routed
    delay_answers(rig, monkeypatch, lambda message: 200_000 * isinstance(message, Produce))
    rig.cluster.held.add("a")
    send(rig.connect("c"), *"ab")
    assert words(subscriber) == ""
    rig.cluster.release()
    rig.run(0.3)
    assert words(subscriber) == "a1 b2"


def test_a_slow_partition_delays_no_client_that_does_not_use_it(routed):
    rig, subscriber = routed
    rig.cluster.held.add("a")
    send(rig.connect("slow"), *"ab")
    send(rig.connect("other"), *"cd")
    assert words(subscriber) == "c1 d2"
    rig.run(0.6)
    rig.cluster.release()
    assert words(subscriber) == "a1 b2"


def test_after_a_second_stalled_partitions_hold_back_only_their_own_messages(routed):
    rig, subscriber = routed
    client = rig.connect("c")
    rig.cluster.held.update("ad")
    send(client, *"cabcbdcb", qos=1)
    rig.run(0.8)
    assert words(subscriber) == "c1"
    rig.run(0.2)
    assert words(subscriber) == "b3 c4 b5 c7 b8"
    send(client, *"cabdc")
    assert words(subscriber) == "c1 b3 c5"
    rig.cluster.release()
    assert sorted(words(subscriber).split()) == ["a2", "a2", "d4", "d6"]
    assert [(one.kind, one.packet_id) for one in client.take()] == [(PUBACK, number) for number in range(1, 9)]
    rig.cluster.held.add("a")
    send(client, *"ab")
    rig.cluster.release()
    assert words(subscriber) == "a1 b2"


def test_the_order_outlasts_a_stall_of_all_partitions(routed):
    rig, subscriber = routed
    rig.cluster.held.update("ab")
    send(rig.connect("c"), *"abab")
    rig.run(2.5)
    rig.cluster.release()
    assert words(subscriber) == "a1 b2 a3 b4"


@pytest.mark.parametrize(("seconds", "expected"), [(0.5, "app a1 b2"), (1.2, "b2 app a1")])
def test_an_open_transaction_counts_as_a_stall(routed, seconds, expected):
    rig, subscriber = routed
    log = rig.cluster.logs["a"][0]
    log.stable = log.end
    rig.produce("a", b"app", topic="a")
    rig.run(1)
    send(rig.connect("c"), *"ab")
    rig.run(seconds)
    log.stable = None
    log.wake()
    assert words(subscriber) == expected


def test_a_will_comes_between_the_messages_of_two_connections(routed):
    rig, subscriber = routed
    first = rig.connect("edge", will=Will("b", "death"))
    rig.cluster.held.add("a")
    send(first, "a")
    first.drop()
    send(rig.connect("edge"), "c")
    rig.cluster.release()
    assert words(subscriber) == "a1 death c1"


def test_a_message_that_is_set_aside_holds_up_nothing_and_breaks_no_order(routed):
    rig, subscriber = routed
    rig.cluster.alter_topic("b", schema='{"type": "number"}')
    rig.run(0.3)
    rig.cluster.held.add("a")
    send(rig.connect("c"), "a", "b", "other", "b", "c")
    rig.cluster.release()
    assert words(subscriber) == "a1 other3 c5"


def test_a_backlog_keeps_the_order_through_a_fail_over(routed):
    rig, _ = routed
    absent = rig.connect("absent", persistent=True)
    absent.subscribe("#")
    absent.disconnect()
    send(rig.connect("c"), *"baba", qos=1)
    rig.run(10)
    rig.restart()
    assert words(rig.connect("absent", persistent=True)) == "b1 a2 b3 a4"


def test_clients_that_have_left_and_long_transactions_take_bounded_memory(routed, monkeypatch):
    rig, _ = routed
    monkeypatch.setattr(order, "STOPS_MAX", 5)
    monkeypatch.setattr(order, "SWEEP_MIN", 5)
    log = rig.servers["n1"].server.active.parts.log
    log._order._sweep_at = 0
    for number in range(30):
        send(rig.connect(f"c{number}"), "c")
    assert len(log._order.latest) <= 6
    for topic in "ab":
        rig.cluster.logs[topic][0].stable = rig.cluster.logs[topic][0].end
        rig.produce(topic, b"app", topic=topic)
    rig.run(1)
    send(rig.connect("c"), *"ab" * 30)
    assert [len(log.partitions[name].writer.track.stops) for name in ("a/0", "b/0")] == [5, 5]
