"""What one client may take of the server's memory and time. The others go on, and nothing ends the server."""

from __future__ import annotations

import itertools

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import DISCONNECT, PUBACK, PUBLISH, SUBACK, SUBSCRIPTION_ID, Will

from zbroker.gateways.mqtt.sessions.retained import Retained

QUOTA_EXCEEDED = 0x97
RETAIN = (("mqtt.retain", b"1"),)


def parts_of(rig):
    return rig.servers["n1"].server.active.parts


def growth_by_turn(rig, monkeypatch, count):
    """Returns a list that gets by how much a count has grown in each turn of the simulated event loop."""
    growths = []
    after = rig.timeline.after

    def measure(action):
        before = count()
        action()
        growths.append(count() - before)

    monkeypatch.setattr(rig.timeline, "after", lambda delay, action: after(delay, lambda: measure(action)))
    return growths


def overlapping_filters(levels):
    return ["/".join(choice) for choice in itertools.product("a+", repeat=levels)]


# Time ---


@pytest.mark.parametrize("source", ["producer", "client"])
def test_a_burst_to_many_subscribers_leaves_turns_for_the_heartbeat(new_rig, monkeypatch, source):
    rig = new_rig(turn_deliveries=50)
    subscribers, publisher = [rig.connect() for _ in range(10)], rig.connect()
    for subscriber in subscribers:
        subscriber.subscribe("a")
    growths = growth_by_turn(rig, monkeypatch, lambda: parts_of(rig).events.delivered)
    values = [b"%d" % number for number in range(1, 61)]
    if source == "producer":
        rig.cluster.produce("mqtt", [(b"a", value, ()) for value in values[:40]])
    publisher.send(*(packets.publish("a", value, 1, int(value)) for value in values[40 * (source == "producer") :]))
    assert max(growths) == 50
    assert [subscriber.payloads() for subscriber in subscribers] == [values] * 10
    assert publisher.take()[-1].packet_id == 60


def test_a_take_over_with_many_waiting_messages_takes_turns_and_lists_each_once(new_rig):
    rig = new_rig(turn_deliveries=5)
    for name in "ab":
        client = rig.connect(name, persistent=True)
        client.subscribe("a", 2)
    rig.servers["n1"].kill()
    values = [b"%d" % number for number in range(20)]
    rig.cluster.produce("mqtt", [(b"a", value, ()) for value in values])
    rig.start()
    assert [rig.connect(name, persistent=True).payloads() for name in "ab"] == [values] * 2


def test_many_small_searches_for_retained_messages_take_turns(rig, monkeypatch):
    rig.cluster.produce("mqtt", [(b"t/%d" % number, b"1", RETAIN) for number in range(1000)])
    client = rig.connect()
    searches = []
    find = Retained.find
    monkeypatch.setattr(Retained, "find", lambda *arguments: searches.append(arguments) or find(*arguments))
    growths = growth_by_turn(rig, monkeypatch, searches.__len__)
    client.send(*(packets.subscribe({f"+/{number}": 0}) for number in range(30)))
    assert (max(growths) <= 3, len(client.messages())) == (True, 30)


@pytest.mark.parametrize("build", [packets.subscribe, packets.unsubscribe])
def test_a_packet_has_a_limited_number_of_filters(rig, build):
    client = rig.connect()
    client.send(build(dict.fromkeys(map(str, range(5001)), 0)))
    assert [(one.kind, one.reason) for one in client.take()] == [(DISCONNECT, QUOTA_EXCEEDED)]
    assert "more than 5,000 filters" in rig.log


def test_a_packet_has_a_limited_number_of_levels(rig):
    client = rig.connect()
    client.send(packets.subscribe({f"{number}{'/' * 199}": 0 for number in range(501)}))
    assert [(one.kind, one.reason) for one in client.take()] == [(DISCONNECT, QUOTA_EXCEEDED)]
    assert "more than 100,000 levels" in rig.log


def test_wrong_passwords_do_not_empty_the_caches_of_all_clients(new_rig):
    rig = new_rig(users=[user("u")])
    client = rig.connect("a", user="u")
    client.subscribe("a")
    client.publish("a")
    rig.connect("b", user="u", password="wrong", reason=0x86)
    assert b"a" in parts_of(rig).tree.targets


def test_a_rate_counts_the_topic_for_which_an_alias_stands(new_rig):
    rig = new_rig(users=[user("u", publish=("#",), rate=10_000)])
    client = rig.connect("a", user="u")
    client.send(*(packets.publish(topic, qos=0, properties={packets.ALIAS: 1}) for topic in ["x" * 5000] + [""] * 20))
    assert len(rig.values()) <= 3
    rig.run(11)
    assert len(rig.values()) == 21


# Memory ---


def test_large_packets_wait_for_each_other_and_small_ones_pass(new_rig):
    rig = new_rig(arriving_bytes=500_000)
    data = packets.publish("a", b"x" * 400_000)
    clients = [rig.connect(keep_alive=1 if number else 0) for number in range(4)]
    for client in clients:
        client.send(data[:-1])
    assert [len(client.socket.other._incoming) > 200_000 for client in clients] == [False, True, True, True]
    assert rig.connect().publish("small").reason == 0
    rig.run(2)
    clients.pop(1).drop()
    for client in reversed(clients):
        client.send(data[-1:] + data)
    rig.run(0.5)
    assert [[one.kind for one in client.take()] for client in clients] == [[PUBACK] * 2] * 3


def test_a_large_packet_that_never_ends_makes_way_once_others_wait(new_rig):
    rig = new_rig(arriving_bytes=100_000)
    data = packets.publish("a", b"x" * 200_000)
    slow, other = rig.connect(), rig.connect()
    slow.send(data[:-1])
    rig.run(40)
    assert not slow.is_closed
    other.send(data)
    rig.run(0.5)
    assert (slow.expect(DISCONNECT).reason, other.expect(PUBACK).reason) == (QUOTA_EXCEEDED, 0)
    assert "has not finished a large packet" in rig.log


@pytest.mark.parametrize(
    "pattern", ["{}" + "/" * 150, "{}" + "x" * 30_000, "$share/{}/a"], ids=["deep", "long", "shared"]
)
def test_all_subscriptions_together_have_limited_memory_which_comes_back(new_rig, pattern):
    rig = new_rig(subscription_bytes=200_000)
    names = [pattern.format(number) for number in range(100 if pattern[0] == "$" else 10)]
    granted = []
    for _ in range(2):
        client = rig.connect()
        client.send(packets.subscribe(dict.fromkeys(names, 0)))
        granted.append(client.expect(SUBACK).reasons.count(0))
        client.disconnect()
    assert 0 < granted[0] == granted[1] < len(names)
    assert "all subscriptions take" in rig.log


def test_a_delivery_has_a_limited_number_of_identifiers_and_the_cache_counts_all_filters(rig):
    client = rig.connect()
    client.send(packets.subscribe(dict.fromkeys(overlapping_filters(8), 1), properties={SUBSCRIPTION_ID: 7}))
    client.publish("/".join("a" * 8))
    assert client.expect(PUBLISH).properties == {SUBSCRIPTION_ID: [7] * 32}
    assert parts_of(rig).tree.targets._size > 8 * 256


def test_saved_sessions_have_limited_memory_and_those_that_exist_may_return(new_rig):
    rig = new_rig(saved_bytes=130_000)
    will = Will("w", b"x" * 60_000)
    rig.connect("small", persistent=True)
    rig.connect("a", will=will)
    rig.connect("b" * 60_000, persistent=True)
    rig.restart()
    rig.connect("a", will=will)
    rig.connect("b" * 60_000, persistent=True)
    for client_id in ("c", "small"):
        rig.connect(client_id, will=will, reason=QUOTA_EXCEEDED)
    assert rig.connect("small", persistent=True).connack.is_present
    rig.connect("ordinary", will=Will("w2"))
    rig.connect("a", will=will).disconnect()
    rig.connect("c", will=will)
    assert "saved sessions take" in rig.log


def test_a_refused_message_with_qos_2_does_not_stay_in_its_session(new_rig):
    rig = new_rig(routes={"a": "typed"})
    rig.cluster.alter_topic("typed", schema='{"type": "number"}')
    rig.cluster.create_topic("_mqtt.refused.typed", max_batch="1KiB")
    rig.run(0.3)
    client = rig.connect("p", persistent=True)
    client.send(packets.publish("a", "x" * 2000, 2))
    assert [(one.kind, one.reason) for one in client.take()] == [(DISCONNECT, 0x95)]
    assert parts_of(rig).presence.sessions[b"session/anonymous/p"].arriving == {}


# The size of a saved session ---


@pytest.mark.parametrize("is_known", [True, False], ids=["known limit", "limit just lowered"])
def test_a_session_that_outgrows_the_table_goes_on_unsaved_until_it_fits_again(rig, is_known):
    rig.cluster.alter_topic("_mqtt", max_batch="4KiB")
    rig.cluster.version -= not is_known
    rig.run(0.3)
    client = rig.connect("s", persistent=True)
    client.subscribe("a")
    rig.cluster.produce("mqtt", [(b"a", b"", ())] * 500)
    rig.run(1.1)
    assert b"session/anonymous/s" not in rig.cluster.table()
    assert "would not outlast a fail-over" in rig.log
    assert len(client.messages()) == 500
    rig.run(1.1)
    rig.restart()
    assert rig.connect("s", persistent=True).connack.is_present


def test_a_client_id_beyond_the_tables_max_batch_does_not_end_the_server(rig):
    rig.cluster.alter_topic("_mqtt", max_batch="4KiB")
    rig.run(0.3)
    assert rig.connect("x" * 5000, persistent=True).publish("a").reason == 0
    assert "would not outlast a fail-over" in rig.log


@pytest.mark.slow
def test_many_subscriptions_in_a_row_do_not_each_save_all_partitions(rig):
    rig.cluster.add_partitions("mqtt", 63)
    rig.restart()
    rig.produce("kept", b"1", dict(RETAIN))
    client = rig.connect("s", persistent=True, properties={packets.RECEIVE_MAXIMUM: 1})
    client.subscribe("kept")
    rig.produce("kept", b"2")
    client.send(packets.subscribe({f"t{number}": 1 for number in range(100)}))
    assert len(rig.cluster.table()[b"session/anonymous/s"]) < 5000
