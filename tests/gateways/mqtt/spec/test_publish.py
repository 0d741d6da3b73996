"""PUBLISH: its flags, retained messages, properties, aliases and sizes."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import (
    ALIAS,
    ALIAS_MAXIMUM,
    CONTENT_TYPE,
    CORRELATION,
    DISCONNECT,
    MESSAGE_EXPIRY,
    PACKET_MAXIMUM,
    PUBLISH,
    RECEIVE_MAXIMUM,
    RESPONSE_TOPIC,
    RETAIN_AS_PUBLISHED,
    RETAINED_IF_NEW,
    RETAINED_NEVER,
    SUBSCRIPTION_ID,
    USER,
    UTF8,
    Will,
)
from gateways.mqtt.spec.rules import rules

MALFORMED, PROTOCOL_ERROR, INVALID_ALIAS = 0x81, 0x82, 0x94


def seen(client):
    return [(one.topic, one.payload, one.qos, one.retain) for one in client.messages()]


@rules("3.3.1-2 3.3.1-4")
def test_qos_3_and_a_repeated_qos_0_end_the_connection(assert_ends, version):
    assert_ends(MALFORMED, packets.publish("a", qos=3, version=version))
    assert_ends(MALFORMED, packets.publish("a", qos=0, dup=True, version=version))


@rules("3.3.1-2..3")
def test_the_publishers_dup_flag_is_not_passed_on(connect, listen):
    subscribers = [listen("a", qos) for qos in (0, 1, 2)]
    connect().publish("a", qos=2, dup=True)
    assert [one.dup for subscriber in subscribers for one in subscriber.messages()] == [False] * 3


@rules("3.3.2-2", v4="4.7.1-1", v5="4.7.0-1")
def test_a_wildcard_in_a_topic_ends_the_connection(assert_ends, assert_refused, version):
    for topic in ("#", "a/+/b", "a+", "a/#b"):
        assert_ends(MALFORMED, packets.publish(topic, version=version))
        assert_refused(MALFORMED, packets.connect("a", will=Will(topic), version=version))


@rules(v4="3.3.5-2")
def test_a_forbidden_message_takes_the_steps_of_its_qos_and_goes_nowhere(new_rig, version):
    rig = new_rig(users=[user("u", subscribe=("#",))])
    client = rig.connect("a", user="u", version=version)
    client.subscribe("#")
    assert [client.publish("a", qos=qos).kind for qos in (1, 2)] == [packets.PUBACK, packets.PUBREC]
    assert (client.messages(), rig.values(), client.is_closed) == ([], [], False)


# Retained messages ---


@rules("3.3.1-5", v4="3.1.2-7 3.3.1-6..8", v5="3.3.1-9")
def test_a_new_subscription_gets_the_last_retained_message_of_each_topic_with_its_qos(connect, listen):
    publisher = connect()
    for qos in (0, 1, 2):
        publisher.publish(f"a/{qos}", "old", retain=True)
        publisher.publish(f"a/{qos}", "new", qos, retain=True)
    publisher.publish("b/1", "other", retain=True)
    publisher.disconnect()
    assert seen(listen("a/+")) == [(f"a/{qos}", b"new", qos, True) for qos in (0, 1, 2)]


@rules(v4="3.3.1-10..11", v5="3.3.1-6..7")
def test_an_empty_retained_message_is_delivered_and_clears_its_topic(rig, connect, listen):
    publisher = connect()
    publisher.publish("a", "1", retain=True)
    early = listen()
    for topic in ("a", "never retained"):
        publisher.publish(topic, "", retain=True)
    assert (early.payloads(), listen().messages()) == ([b"1", b"", b""], [])
    rig.restart()
    assert listen().messages() == []


@rules(v4="3.3.1-12", v5="3.3.1-8")
def test_a_message_without_the_flag_leaves_the_retained_one_alone(connect, listen):
    publisher = connect()
    publisher.publish("a", "retained", retain=True)
    for topic, payload in (("a", "passing"), ("a", ""), ("b", "passing")):
        publisher.publish(topic, payload)
    assert listen().payloads() == [b"retained"]


@rules(v4="3.3.1-9", v5="3.3.1-12")
def test_an_existing_subscription_gets_no_retain_flag_be_it_connected_or_not(connect, listen):
    present = listen()
    listen("#", 1, "s", persistent=True).disconnect()
    connect().publish("a", "1", retain=True)
    assert seen(present) == seen(connect("s", persistent=True)) == [("a", b"1", 1, False)]


@rules(v5="3.3.1-13")
def test_retain_as_published_passes_the_flag_on(connect, listen):
    subscriber, publisher = listen("a", 1 | RETAIN_AS_PUBLISHED), connect()
    for retain in (True, False):
        publisher.publish("a", "1", retain=retain)
    assert [message.retain for message in subscriber.messages()] == [True, False]


@rules(v5="3.3.1-9..11")
def test_retain_handling_decides_which_subscribe_brings_retained_messages(connect):
    connect().publish("a", "1", retain=True)
    for handling, expected in {0: [1, 1], RETAINED_IF_NEW: [1, 0], RETAINED_NEVER: [0, 0]}.items():
        client = connect()
        counts = []
        for qos in (0, 1):
            client.subscribe("a", handling | qos)
            counts.append(len(client.messages()))
        assert counts == expected


# Properties ---


@rules(v5="3.3.2-4 3.3.2-15..18 3.3.2-20")
def test_properties_arrive_unchanged_at_once_from_a_backlog_and_as_a_retained_message(rig, connect, listen):
    properties = {
        UTF8: 1, RESPONSE_TOPIC: "Antwort/Süd".encode(), CORRELATION: b"\0\xff", CONTENT_TYPE: b"text/csv",
        USER: [("z", "1"), ("a", ""), ("", "ö"), ("z", "1"), ("z", "0")],
    }  # fmt: skip
    present = listen()
    listen("#", 1, "s", persistent=True).disconnect()
    connect().publish("a", "1", retain=True, properties=properties)
    messages = present.messages()
    rig.restart(in_order=True)
    messages += connect("s", persistent=True).messages() + listen().messages()
    assert [message.properties for message in messages] == [properties] * 3


@rules(v5="3.3.2-14 3.3.4-6")
def test_a_wildcard_as_the_response_topic_or_a_subscription_id_ends_the_connection(assert_ends):
    faults = [{RESPONSE_TOPIC: "a/#"}, {RESPONSE_TOPIC: "+"}, {SUBSCRIPTION_ID: 1}]
    assert_ends(PROTOCOL_ERROR, *(packets.publish("a", properties=properties) for properties in faults))


@rules(v5="3.3.2-5..6")
def test_a_waiting_message_uses_up_its_expiry_interval(rig, connect, listen):
    listen("#", 1, "s", persistent=True).disconnect()
    publisher = connect()
    for seconds in (2, 10):
        publisher.publish(f"{seconds} s", "1", retain=True, properties={MESSAGE_EXPIRY: seconds})
    rig.run(3)
    for client in (connect("s", persistent=True), listen()):
        assert [(one.topic, one.properties) for one in client.messages()] == [("10 s", {MESSAGE_EXPIRY: 7})]


@rules(v5="3.3.2-12")
def test_each_announced_alias_stands_for_its_latest_topic(rig, connect):
    client = connect()
    aliases = range(1, client.connack.properties[ALIAS_MAXIMUM] + 1)
    client.publish("replaced", properties={ALIAS: 1})
    client.send(*(packets.publish(f"t{alias}", qos=0, properties={ALIAS: alias}) for alias in aliases))
    client.send(*(packets.publish("", qos=0, properties={ALIAS: alias}) for alias in aliases))
    assert [record[0] for record in rig.records()] == [b"replaced", *[b"t%d" % alias for alias in aliases] * 2]


@rules(v5="3.2.2-17 3.3.2-8..9")
def test_an_alias_outside_the_announced_ones_ends_the_connection(connect, assert_ends):
    largest = connect().connack.properties[ALIAS_MAXIMUM]
    assert_ends(INVALID_ALIAS, *(packets.publish("a", properties={ALIAS: alias}) for alias in (0, largest + 1)))


@rules(v5="3.3.2-7")
def test_an_alias_ends_with_its_connection(connect):
    connect("a", persistent=True).publish("topic", properties={ALIAS: 1})
    client = connect("a", persistent=True)
    client.send(packets.publish("", properties={ALIAS: 1}))
    assert client.expect(DISCONNECT).reason == PROTOCOL_ERROR


@rules(v5="3.1.2-26..27 3.3.2-11")
def test_subscribers_get_whole_topics_and_no_alias(connect, listen):
    subscribers = [listen(properties=properties) for properties in ({}, {ALIAS_MAXIMUM: 0}, {ALIAS_MAXIMUM: 1})]
    publisher = connect()
    for topic in ("a", ""):
        publisher.publish(topic, properties={ALIAS: 2})
    for subscriber in subscribers:
        assert [(one.topic, one.properties) for one in subscriber.messages()] == [("a", {})] * 2


@rules(v5="3.1.2-24..25")
def test_a_message_beyond_the_clients_size_counts_as_delivered(connect, listen):
    small = {PACKET_MAXIMUM: 100, RECEIVE_MAXIMUM: 1}
    client, publisher = listen("a", 1, "s", persistent=True, properties=small), connect()
    for size in (93, 92):
        publisher.publish("a", "x" * size)
    assert len(client.received[0].raw) == 100
    assert [len(payload) for payload in client.payloads()] == [92]
    client = connect("s", persistent=True)
    assert client.messages() == []
    publisher.publish("a", "x" * 93)
    client.expect(PUBLISH)
    assert connect("s", persistent=True, properties=small).messages() == []
    assert connect("s", persistent=True).messages() == []
