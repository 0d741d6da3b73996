"""Matching, options, retained messages, expiry and shared subscriptions."""

from __future__ import annotations

import itertools

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import MESSAGE_EXPIRY, PUBACK, PUBLISH, RECEIVE_MAXIMUM, SUBSCRIPTION_ID

from zbroker.shared.mqtt.filters import filter_problem, matches


def names(levels):
    return [
        "/".join(parts) for depth in (1, 2, 3) for parts in itertools.product(levels, repeat=depth) if parts != ("",)
    ]


@pytest.mark.slow
def test_live_and_retained_messages_match_as_the_plain_rule_says(rig):
    topics = names(["a", "a.", "", "$s"])
    filters = [name for name in names(["a", "", "$s", "+", "#"]) if not filter_problem(name)]
    client = rig.connect("a")

    def subscribe_all():
        for number, name in enumerate(filters, 1):
            client.socket.write(packets.subscribe({name: 0}, number, properties={SUBSCRIPTION_ID: number}))

    def received():
        found = client.messages()
        return sorted((filters[at - 1], one.topic) for one in found for at in one.properties[SUBSCRIPTION_ID])

    expected = sorted((name, topic) for name in filters for topic in topics if matches(name, topic))
    subscribe_all()
    client.send(*(packets.publish(topic, "x", 0, retain=True) for topic in topics))
    assert received() == expected
    subscribe_all()
    assert received() == expected
    client.send(packets.unsubscribe(filters))
    assert rig.counts("subscriptions") == {"": 0}
    assert not rig.servers["n1"].server.active.parts.tree._root.children


def test_a_session_gets_one_copy_with_the_highest_qos_and_all_identifiers(rig):
    client = rig.connect("a")
    client.subscribe("a/#", 0, identifier=1)
    client.subscribe("a/+", 2, identifier=2)
    rig.connect("b").publish("a/b", "x", 1)
    (message,) = client.messages()
    assert (message.qos, sorted(message.properties[SUBSCRIPTION_ID])) == (1, [1, 2])
    assert [client.unsubscribe("a/+"), client.unsubscribe("a/+")] == [0, 0x11]
    client.publish("a/b", "x", 1)
    assert [(one.qos, one.properties) for one in client.messages()] == [(0, {SUBSCRIPTION_ID: [1]})]


def test_no_local_holds_for_its_own_filter_and_only_for_the_servers_records(rig):
    client = rig.connect("a")
    client.subscribe("#", 1 | packets.NO_LOCAL, identifier=1)
    client.subscribe("echo", 1, identifier=2)
    client.publish("quiet", "own")
    client.publish("echo", "own")
    rig.produce("quiet", b"copied", rig.records()[0][2])
    found = [(one.topic, one.payload, one.properties[SUBSCRIPTION_ID]) for one in client.messages()]
    assert found == [("echo", b"own", [2]), ("quiet", b"copied", [1])]


def test_the_options_for_retained_messages(rig):
    client = rig.connect("a")
    client.publish("a", "old", retain=True)
    client.publish("a", "not retained")

    def after_subscribing(options):
        client.subscribe("a", 1 | options)
        return [(one.payload, one.retain) for one in client.messages()]

    assert after_subscribing(packets.RETAINED_IF_NEW) == [(b"old", True)]
    assert after_subscribing(packets.RETAINED_IF_NEW) == after_subscribing(packets.RETAINED_NEVER) == []
    assert after_subscribing(0) == [(b"old", True)]
    client.publish("a", "new", retain=True)
    assert [one.retain for one in client.messages()] == [False]
    assert after_subscribing(packets.RETAIN_AS_PUBLISHED) == [(b"new", True)]
    client.publish("a", "", retain=True)
    assert [(one.payload, one.retain) for one in client.messages()] == [(b"", True)]
    assert after_subscribing(0) == []


def test_a_subscription_behind_a_retained_publish_finds_it_retained(rig):
    client = rig.connect("a")
    client.send(packets.publish("a", "x", 0, retain=True), packets.subscribe({"a": 0}))
    assert [(one.kind, one.retain) for one in client.take()] == [(packets.SUBACK, False), (PUBLISH, True)]


@pytest.mark.slow
def test_retained_messages_beyond_the_buffer_wait_for_the_socket_and_precede_new_ones(new_rig):
    rig = new_rig(unsent_bytes=20_000)
    headers = (("mqtt.retain", b"1"), ("mqtt.qos", b"0"))
    topics = [f"discovery/{number:04}" for number in range(2500)]
    rig.cluster.produce("mqtt", [(topic.encode(), b"x" * 200, headers) for topic in topics])
    client = rig.connect("home assistant")
    client.socket.set_reading(False)
    client.send(packets.subscribe({"discovery/#": 0}))
    rig.produce("discovery/0000", b"new", {"mqtt.qos": b"0"})
    assert len(client.socket._incoming) < 120_000
    client.socket.set_reading(True)
    assert [message.topic for message in client.messages()] == [*topics, "discovery/0000"]
    assert rig.counts("dropped_messages_total") == {}


def test_expiry_counts_from_the_records_timestamp(rig):
    client = rig.connect("a", persistent=True)
    client.subscribe("#")
    client.disconnect()
    other = rig.connect("b")
    other.publish("short", "x", retain=True, properties={MESSAGE_EXPIRY: 2})
    other.publish("long", "x", retain=True, properties={MESSAGE_EXPIRY: 60})
    rig.run(3)
    other.subscribe("#")
    for messages in (other.messages(), rig.connect("a", persistent=True).messages()):
        assert [(one.topic, one.properties[MESSAGE_EXPIRY]) for one in messages] == [("long", 57)]
    rig.run(10)
    assert [key for key in rig.cluster.table() if key.startswith(b"retained/")] == [b"retained/long"]


def test_a_message_beyond_the_clients_maximum_is_dropped_for_that_client_alone(rig):
    small, other = rig.connect("small", properties={packets.PACKET_MAXIMUM: 64}), rig.connect("other")
    small.subscribe("a")
    other.subscribe("a")
    other.publish("a", "x" * 100)
    other.publish("a", "fits")
    assert (small.payloads(), len(other.messages())) == ([b"fits"], 2)
    assert "'small'" in rig.log
    assert rig.counts("dropped_messages_total") == {"too_large": 1}


def numbers(rig, values, topic=b"jobs"):
    rig.cluster.produce("mqtt", [(topic, b"%d" % value, ()) for value in values])
    rig.run()


def test_members_take_turns_and_get_no_retained_message(rig):
    rig.produce("jobs", b"retained", {"mqtt.retain": b"1"})
    one, two, other = rig.connect("one"), rig.connect("two", version=4), rig.connect("other")
    one.subscribe("$share/work/jobs", 1, identifier=4)
    two.subscribe("$share/work/jobs", 0)
    other.subscribe("$share/audit/jobs")
    numbers(rig, range(4))
    assert [(m.payload, m.qos, m.properties) for m in one.messages()] == [
        (value, 1, {SUBSCRIPTION_ID: [4]}) for value in (b"0", b"2")
    ]
    assert [(m.payload, m.qos) for m in two.messages()] == [(b"1", 0), (b"3", 0)]
    assert other.payloads() == [b"0", b"1", b"2", b"3"]


def test_a_full_member_is_skipped_and_its_messages_go_back_when_it_leaves(rig):
    stuck, quick = rig.connect("stuck", properties={RECEIVE_MAXIMUM: 2}), rig.connect("quick")
    stuck.subscribe("$share/work/jobs")
    quick.subscribe("$share/work/jobs")
    numbers(rig, range(6))
    assert quick.payloads() == [b"1", b"3", b"4", b"5"]
    stuck.send(packets.ack(PUBACK, stuck.take()[0].packet_id))
    stuck.drop()
    assert quick.payloads() == [b"2"]


def test_a_shared_subscription_keeps_messages_through_a_fail_over_and_ends_with_its_last_member(rig):
    absent, clean = rig.connect("absent", persistent=True), rig.connect("clean")
    absent.subscribe("$share/work/jobs")
    absent.disconnect()
    clean.subscribe("$share/work/jobs")
    numbers(rig, range(2))
    rig.run(1.1)
    rig.restart()
    numbers(rig, [2])
    member = rig.connect("absent", persistent=True)
    assert member.payloads() == [b"0", b"1", b"2"]
    assert b"share/anonymous/work/jobs" in rig.cluster.table()
    member.unsubscribe("$share/work/jobs")
    numbers(rig, [3])
    rig.run(1.1)
    assert b"share/anonymous/work/jobs" not in rig.cluster.table()
    member.subscribe("$share/work/jobs")
    assert member.payloads() == []


@pytest.mark.parametrize("qos", [0, 2])
def test_a_message_that_is_retained_while_a_subscription_waits_comes_once_and_in_its_place(rig, qos):
    client, publisher = rig.connect("s", properties={packets.RECEIVE_MAXIMUM: 1}), rig.connect()
    client.subscribe("first")
    publisher.publish("first", "fills the window")
    publisher.publish("a/kept", "old", retain=True)
    client.subscribe("a/#", qos)
    for payload in ("1", "2"):
        publisher.publish("a/new", payload, 2, retain=True)
    assert client.payloads() == [b"fills the window", b"old", b"1", b"2"]
