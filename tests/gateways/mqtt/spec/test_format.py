"""Strings, numbers, flags and packet ids: what the server refuses, and the shape of its own packets."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import (
    CONNACK,
    CONTENT_TYPE,
    DISCONNECT,
    PACKET_MAXIMUM,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    RESPONSE_TOPIC,
    USER,
    Will,
    packet,
)
from gateways.mqtt.spec.rules import rules

MALFORMED, PROTOCOL_ERROR = 0x81, 0x82
NO_STRINGS = [b"a\xff", b"a\xc3", b"\xc0\xaf", b"\xed\xa0\x80", b"a\0b"]
"""No UTF-8, half a character, a longer form of `/`, a surrogate, and a null character."""
REQUEST_PROBLEMS = 0x17


def with_flags(data, flags):
    return bytes([data[0] & 0xF0 | flags]) + data[1:]


@rules("3.3.2-1 3.8.3-1 3.10.3-1 4.7.3-2", v4="1.5.3-1..2", v5="1.5.4-1..2")
def test_a_topic_or_a_filter_that_is_no_string_ends_the_connection(assert_ends, version):
    for text in NO_STRINGS:
        assert_ends(MALFORMED, packets.publish(text, version=version))
        assert_ends(MALFORMED, packets.subscribe({text: 0}, version=version))
        assert_ends(MALFORMED, packets.unsubscribe([text], version=version))


@rules("3.1.3-4 3.1.3-11", v4="3.1.3-10", v5="3.1.3-12")
def test_a_name_in_connect_that_is_no_string_is_refused(assert_refused, version):
    for text in NO_STRINGS:
        assert_refused(MALFORMED, packets.connect(text, version=version))
        assert_refused(MALFORMED, packets.connect("a", will=Will(text), version=version))
        assert_refused(MALFORMED, packets.connect("a", user=text, version=version))


@rules(v5="1.5.7-1 3.3.2-13 3.3.2-19")
def test_a_property_that_is_no_string_ends_the_connection(assert_ends):
    for text in (b"\xed\xa0\x80", b"a\0b"):
        faults = [{USER: [(text, "v")]}, {USER: [("k", text)]}, {RESPONSE_TOPIC: text}, {CONTENT_TYPE: text}]
        assert_ends(MALFORMED, *(packets.publish("a", properties=properties) for properties in faults))


@rules(v4="1.5.3-3", v5="1.5.4-3")
def test_a_byte_order_mark_is_a_character_like_any_other(connect, listen):
    marked, plain = listen("\ufeffpump"), listen("pump")
    connect().publish("\ufeffpump")
    assert ([message.topic for message in marked.messages()], plain.messages()) == (["\ufeffpump"], [])


@rules(v5="1.5.5-1")
def test_a_number_takes_as_few_bytes_as_it_can(connect, listen, assert_ends):
    assert_ends(MALFORMED, b"\xc0\x80\x00", packet(0x30, b"\0\1a\x80\x00"))
    subscriber, publisher = listen("a", 0), connect()
    for length, encoded in {127: b"\x7f", 128: b"\x80\x01", 16_383: b"\xff\x7f", 16_384: b"\x80\x80\x01"}.items():
        publisher.publish("a", b"x" * (length - 4))
        assert subscriber.expect(PUBLISH).raw.startswith(b"\x30" + encoded + b"\0\1a\0x")


@rules("3.6.1-1 3.8.1-1 3.10.1-1 3.14.1-1", v4="2.2.2-1..2", v5="2.1.3-1")
def test_any_other_flag_than_the_prescribed_ends_the_connection(assert_ends, assert_refused, version):
    valid = [packets.ack(kind, 1) for kind in (PUBACK, PUBREC, PUBREL, PUBCOMP)]
    valid += [packets.subscribe({"a": 0}, version=version), packets.unsubscribe(["a"], version=version)]
    valid += [packets.PINGREQ, packets.disconnect()]
    for bit in (1, 2, 4, 8):
        assert_ends(MALFORMED, *(with_flags(data, data[0] & 0x0F ^ bit) for data in valid))
        assert_refused(MALFORMED, with_flags(packets.connect("a", version=version), bit))


@rules(v4="2.3.1-1", v5="2.2.1-3")
def test_the_packet_id_0_ends_the_connection(assert_ends, version):
    assert_ends(PROTOCOL_ERROR, *(packets.publish("a", "", qos, 0, version=version) for qos in (1, 2)))
    assert_ends(PROTOCOL_ERROR, packets.subscribe({"a": 0}, 0, version=version))
    assert_ends(PROTOCOL_ERROR, packets.unsubscribe(["a"], 0, version=version))


@rules("4.3.1-1", v4="2.3.1-5", v5="2.2.1-2 2.2.2-1")
def test_qos_0_has_no_packet_id_and_no_answer(connect, listen, version):
    subscriber, publisher = listen(), connect()
    data = b"\x30\x06\0\1a\0on" if version == 5 else b"\x30\x05\0\1aon"
    publisher.send(data)
    assert ([one.raw for one in subscriber.take()], publisher.take()) == ([data], [])


@rules(
    "3.12.4-1 3.8.4-1..2 3.10.4-4..5 3.3.4-1",
    v4="2.2.2-1 2.3.1-6..7",
    v5="2.1.3-1 2.2.1-5..6 3.1.2-29 3.4.2-2..3 3.5.2-2..3 3.6.2-2..3 3.7.2-2..3 3.9.2-1..2 3.11.2-1..2",
)
def test_an_answer_has_its_requests_id_and_never_a_property_even_for_a_failure(new_rig, version):
    rig = new_rig(users=[user("u", publish=("mine",), subscribe=("mine",))])
    client = rig.connect("a", user="u", version=version, properties={REQUEST_PROBLEMS: 0, PACKET_MAXIMUM: 64})
    exchanges = [  # the request, and the answers of MQTT 3.1.1 and 5
        (packets.publish("mine", "", 1, 0x0102, version=version), "40020102", "40020102"),
        (packets.publish("other", "", 1, 0x0304, version=version), "40020304", "4003030487"),
        (packets.publish("mine", "", 2, 0x0506, version=version), "50020506", "50020506"),
        (packets.publish("other", "", 2, 0x0708, version=version), "50020708", "5003070887"),
        (packets.ack(PUBREL, 0x0506), "70020506", "70020506"),
        (packets.ack(PUBREL, 0x090A), "7002090a", "7003090a92"),
        (packets.ack(PUBREC, 0x0B0C), "62020b0c", "62030b0c92"),
        (packets.subscribe({"mine": 2, "other": 2}, 0xFFFF, version=version), "9004ffff0280", "9005ffff000287"),
        (packets.unsubscribe(["mine"], 0x0D0E, version=version), "b0020d0e", "b0040d0e0000"),
        (packets.unsubscribe(["mine"], 0x0F10, version=version), "b0020f10", "b0040f100011"),
        (packets.PINGREQ, "d000", "d000"),
    ]
    for request, *answers in exchanges:
        client.send(request)
        assert [one.raw.hex() for one in client.take()] == [answers[version - 4]]


@rules(v5="3.4.2-1 3.5.2-1 3.6.2-1 3.7.2-1 3.14.2-1")
def test_a_reason_that_its_packet_cannot_have_ends_the_connection(assert_ends):
    reasons = {PUBACK: 0x92, PUBREC: 0x01, PUBREL: 0x10, PUBCOMP: 0x80}
    assert_ends(PROTOCOL_ERROR, *(packets.ack(kind, 1, reason) for kind, reason in reasons.items()))
    assert_ends(PROTOCOL_ERROR, packets.disconnect(0x03))


@rules(v4="4.8.0-1", v5="4.13.1-1 4.13.2-1")
def test_a_fault_ends_its_own_connection_and_nothing_behind_it_is_read(connect, assert_ends, version):
    bystander = connect()
    behind = packets.publish("a", version=version)
    of_servers = [b"\x00\x00", b"\x20\x02\0\0", b"\x90\x03\0\1\0", b"\xb0\x02\0\1", b"\xd0\x00"]
    assert_ends(PROTOCOL_ERROR, *(data + behind for data in of_servers))
    assert_ends(MALFORMED, b"\x30\x03\0\2a" + behind, b"\xc0\x01\0" + behind, b"\x30\xff\xff\xff\xff\x01" + behind)
    assert bystander.publish("a").reason == 0


@rules(v4="4.8.0-2")
def test_a_message_that_the_cluster_cannot_take_ends_the_connection_without_an_acknowledgement(rig, connect):
    client = connect()
    rig.cluster.cut_off.add("n1")
    client.send(packets.publish("a", version=4))
    rig.run_until(lambda: client.is_closed)
    assert client.take() == []


@rules(v5="3.15.1-1 4.12.0-7")
def test_auth_ends_the_connection_whatever_its_flags(assert_ends):
    assert_ends(PROTOCOL_ERROR, b"\xf0\x00", b"\xf1\x00", b"\xf0\x02\x19\x00")


@rules(v5="3.14.2-2..4 3.14.4-1..2")
def test_the_servers_disconnect_is_its_last_packet_and_is_explained_only_if_that_fits(connect):
    for packet_maximum, properties in ((1000, [packets.REASON_STRING]), (45, [])):
        client = connect("a", persistent=True, properties={PACKET_MAXIMUM: packet_maximum})
        client.send(packets.publish("a/#"), packets.PINGREQ)
        assert [(one.kind, list(one.properties)) for one in client.take()] == [(DISCONNECT, properties)]
        assert client.is_closed


@rules(v5="3.2.2-15")
def test_a_packet_beyond_the_announced_size_ends_the_connection(connect, assert_ends):
    largest = connect().connack.properties[PACKET_MAXIMUM]
    assert_ends(0x95, b"\x30" + packets.varint(largest + 1 - 1 - len(packets.varint(largest))))


@rules(v4="7.0.0-2 7.1.1-1", v5="4.2-1")
def test_a_plain_client_is_served_however_its_bytes_are_split(rig, version):
    data = packets.connect("a", version=version) + packets.subscribe({"a": 0}, version=version)
    data += packets.publish("a", "x" * 130, version=version)
    for size in (1, 7, len(data)):
        client = rig.open(version=version)
        for start in range(0, len(data), size):
            client.socket.write(data[start : start + size])
            rig.run(0.001)
        rig.run()
        assert [one.kind for one in client.received] == [CONNACK, packets.SUBACK, PUBLISH, PUBACK]
        assert client.expect(PUBLISH).payload == b"x" * 130
