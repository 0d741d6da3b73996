"""The codec against mqtt5, an independent one, and against packets that are damaged at random."""

from __future__ import annotations

import random

import mqtt5
import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import CONNACK, DISCONNECT, Will

from zbroker.client.records import Record
from zbroker.gateways.mqtt.messages import headers_of, message_of, properties_of, value_of
from zbroker.gateways.mqtt.wire import decoding, encoding
from zbroker.gateways.mqtt.wire.fields import find_body, variable
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal

QOS = [mqtt5.QoS.AT_MOST_ONCE, mqtt5.QoS.AT_LEAST_ONCE, mqtt5.QoS.EXACTLY_ONCE]
DECODERS = {
    1: lambda first, body, _version: decoding.decode_connect(first, body),
    3: decoding.decode_publish,
    **dict.fromkeys((4, 5, 6, 7), decoding.decode_ack),
    8: decoding.decode_subscribe,
    10: decoding.decode_unsubscribe,
    12: decoding.decode_ping,
    14: decoding.decode_disconnect,
}


def decode(data, version=5):
    start, end = find_body(data, 0)
    assert end == len(data)
    return DECODERS[data[0] >> 4](data[0], data[start:end], version)


def text(rng):
    return "".join(rng.choices("ab/ $é€𝄞\ufeff", k=rng.choice((1, 3, 130))))


def message_options(rng):
    options = {
        "payload_format_indicator": 1,
        "message_expiry_interval": rng.choice((1, 2**32 - 1)),
        "content_type": text(rng),
        "response_topic": text(rng),
        "correlation_data": rng.randbytes(rng.randrange(20)),
        "user_properties": [(text(rng), text(rng)) for _ in range(rng.randrange(1, 4))],
    }
    return {name: value for name, value in options.items() if rng.random() < 0.5}


def random_publish(rng):
    qos = rng.randrange(3)
    return mqtt5.PublishPacket(
        text(rng), b"x" * rng.choice((0, 1, 127, 20_000)), qos=QOS[qos], retain=rng.random() < 0.5,
        packet_id=rng.randint(1, 65535) if qos else None, **message_options(rng),
    )  # fmt: skip


@pytest.mark.parametrize("seed", range(3))
def test_a_publish_comes_back_from_its_record_as_the_oracle_wrote_it(seed):
    rng = random.Random(seed)
    for _ in range(300):
        original = random_publish(rng)
        packet = decode(original.write())
        message = message_of("t/0", Record("t", 0, 0, 5, packet.topic, value_of(packet), headers_of(packet)), "t", True)
        properties = properties_of(message, (), now=5)
        head, tail = encoding.publish_parts(message.topic, message.payload, message.qos, message.retain, properties)
        data = head + (packet.packet_id.to_bytes(2) if packet.qos else b"") + tail
        assert mqtt5.read(memoryview(data)) == (original, len(data))


@pytest.mark.parametrize("seed", range(3))
def test_connect_and_subscribe_are_read_as_the_oracle_wrote_them(seed):
    rng = random.Random(seed)
    for _ in range(100):
        client_id, name, topic, password = text(rng), text(rng), "a" + text(rng), rng.randbytes(5)
        qos, number = rng.randrange(3), rng.randint(1, 65535)
        will = mqtt5.Will(topic, payload=b"gone", qos=QOS[qos], will_delay_interval=number, **message_options(rng))
        written = mqtt5.ConnectPacket(
            client_id, username=name, password=password, will=will, keep_alive=number, max_packet_size=number
        )
        connect = decode(written.write())
        assert (connect.client_id, connect.user, connect.password) == (client_id.encode(), name.encode(), password)
        assert (connect.keep_alive, connect.properties) == (number, {Property.MAXIMUM_PACKET_SIZE: number})
        assert (connect.will.topic, connect.will.payload, connect.will.qos) == (topic.encode(), b"gone", qos)
        assert connect.will.properties[Property.WILL_DELAY] == number
        wanted = mqtt5.TopicFilter(topic + "/#", max_qos=QOS[qos], no_local=True, retain_as_published=False)
        subscribe = decode(mqtt5.SubscribePacket(number, [wanted], subscription_id=number * 4096).write())
        assert subscribe == decoding.Subscribe(number, number * 4096, [(topic.encode() + b"/#", qos | 4)])


def test_the_oracle_reads_the_servers_other_packets():
    refusal = Refusal(Reason.QUOTA_EXCEEDED, "too many")
    quota = mqtt5.ConnAckReasonCode.QUOTA_EXCEEDED
    pairs = [
        (
            encoding.connack(5, True, {Property.RECEIVE_MAXIMUM: 9}),
            mqtt5.ConnAckPacket(session_present=True, receive_max=9),
        ),
        (encoding.refusing_connack(5, refusal), mqtt5.ConnAckPacket(reason_code=quota, reason_str="too many")),
        (encoding.refusing_connack(5, refusal, 10), mqtt5.ConnAckPacket(reason_code=quota)),
        (
            encoding.disconnect(5, refusal, 10),
            mqtt5.DisconnectPacket(reason_code=mqtt5.DisconnectReasonCode.QUOTA_EXCEEDED),
        ),
        (encoding.ack(4, 258, 0x87), mqtt5.PubAckPacket(258, reason_code=mqtt5.PubAckReasonCode.NOT_AUTHORIZED)),
        (encoding.ack(6, 65535), mqtt5.PubRelPacket(65535)),
        (encoding.suback(5, 7, [0x87]), mqtt5.SubAckPacket(7, [mqtt5.SubAckReasonCode.NOT_AUTHORIZED])),
        (encoding.unsuback(5, 7, [0]), mqtt5.UnsubAckPacket(7, [mqtt5.UnsubAckReasonCode.SUCCESS])),
    ]
    assert [mqtt5.read(memoryview(data)) for data, _ in pairs] == [(packet, len(data)) for data, packet in pairs]


@pytest.mark.parametrize("length", [0, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152, 268_435_455])
def test_a_length_is_read_only_when_it_is_whole(length):
    head = b"\x30" + variable(length)
    assert variable(length) == packets.varint(length)
    assert find_body(b"xx" + head, 2) == (2 + len(head), 2 + len(head) + length)
    assert [find_body(head[:size], 0) for size in range(len(head))] == [None] * len(head)


def samples(version):
    properties = {packets.USER: [("a", "b")], packets.MESSAGE_EXPIRY: 9, packets.RESPONSE_TOPIC: "r"}
    return [
        packets.connect("id", version=version, will=Will("w", properties=properties), user="u", password="p"),
        *(packets.publish("a/é", b"x", qos, 3, properties=properties, version=version) for qos in range(3)),
        *(packets.ack(kind, 3) for kind in (4, 5, 6, 7)),
        packets.subscribe({"a/+/#": 2, "$share/g/a": 1}, properties={packets.SUBSCRIPTION_ID: 300}, version=version),
        packets.unsubscribe(["a/+/#", "$share/g/a"], version=version),
        packets.PINGREQ,
        packets.disconnect(4, {packets.SESSION_EXPIRY: 0}) if version == 5 else packets.disconnect(),
    ]


def damaged(rng, data):
    data = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 4))):
        at = rng.randrange(len(data))
        data[at : at + rng.choice((0, 1, 1, 3))] = bytes(
            rng.choices((0, 1, 2, 0x23, 0x26, 0x80, 0xFF, rng.randrange(256)))
        )
    return bytes(data)


@pytest.mark.parametrize("seed", range(3))
def test_a_damaged_packet_is_refused_or_read_as_the_oracle_reads_it(seed):
    rng = random.Random(seed)
    version = (5, 4, 3)[seed]
    outcomes = {"refused": 0, "read": 0}
    for sample in samples(version) * 300:
        start, _ = find_body(sample, 0)
        data = packets.packet(sample[0] ^ rng.choice((0, 0, 0, 1, 2, 8)), damaged(rng, sample[start:] or b"\0"))
        try:
            found = decode(data, version)
        except Refusal:
            outcomes["refused"] += 1
            continue
        outcomes["read"] += 1
        if version == 5 and isinstance(found, decoding.Publish) and Property.TOPIC_ALIAS not in found.properties:
            known, _ = mqtt5.read(memoryview(data))
            assert (found.topic.decode(), found.payload, found.packet_id or None) == (
                known.topic, known.payload, known.packet_id,
            )  # fmt: skip
    assert min(outcomes.values()) > 100


@pytest.mark.parametrize("seed", range(3))
def test_damaged_bytes_close_their_own_connection_and_nothing_else(seed, rig):
    rng = random.Random(seed)
    witness = rig.connect("witness")
    witness.subscribe("#", 0)
    for version in (3, 4, 5) * 20:
        connect, *others = samples(version)
        stream = [connect, *rng.choices(others[:-1], k=8)]
        at = rng.randrange(len(stream))
        stream[at] = damaged(rng, stream[at])
        client = rig.open(version=version)
        client.on_data = lambda _data: None
        data = b"".join(stream)
        cut = rng.randrange(len(data))
        client.send(data[:cut])
        client.send(data[cut:])
        client.drop()
    witness.take()
    witness.publish("still", "here")
    assert witness.payloads() == [b"here"]
    assert rig.counts("connections") == {"": 1}


def publish(body, first=0x32):
    return packets.packet(first, body)


MALFORMED, PROTOCOL = 0x81, 0x82
BAD_PACKETS = {
    "QoS 3": (publish(b"\0\1a\0\1\0", 0x36), MALFORMED),
    "DUP with QoS 0": (publish(b"\0\1a\0", 0x38), MALFORMED),
    "packet id 0": (publish(b"\0\1a\0\0\0"), PROTOCOL),
    "topic beyond the packet": (publish(b"\0\x09a", 0x30), MALFORMED),
    "empty topic": (packets.publish(""), PROTOCOL),
    "wildcard": (packets.publish("a/+"), MALFORMED),
    "null": (packets.publish("a\0"), MALFORMED),
    "control character": (packets.publish("a\n"), MALFORMED),
    "surrogate": (packets.publish(b"\xed\xa0\x80"), MALFORMED),
    "noncharacter": (packets.publish("\uffff"), MALFORMED),
    "padded length": (b"\x30\x84\x00\0\1a\0", MALFORMED),
    "five bytes of length": (b"\x30\x80\x80\x80\x80\x01", MALFORMED),
    "foreign property": (packets.publish("a", properties={packets.SESSION_EXPIRY: 1}), MALFORMED),
    "property twice": (packets.publish("a", properties=[(packets.UTF8, 1)] * 2), PROTOCOL),
    "flag 2": (packets.publish("a", properties={packets.UTF8: 2}), PROTOCOL),
    "wildcard in response topic": (packets.publish("a", properties={packets.RESPONSE_TOPIC: "#"}), PROTOCOL),
    "subscription id in PUBLISH": (packets.publish("a", properties={packets.SUBSCRIPTION_ID: 1}), PROTOCOL),
    "too many user properties": (packets.publish("a", properties={packets.USER: [("", "")] * 1001}), 0x97),
    "alias 0": (packets.publish("a", properties={packets.ALIAS: 0}), 0x94),
    "alias 11": (packets.publish("a", properties={packets.ALIAS: 11}), 0x94),
    "unset alias": (packets.publish("", properties={packets.ALIAS: 1}), PROTOCOL),
    "flags of PUBREL": (b"\x60\x02\0\1", MALFORMED),
    "reason of PUBACK": (packets.ack(4, 1, 0x92), PROTOCOL),
    "no filter": (packets.subscribe({}), PROTOCOL),
    "# in the middle": (packets.subscribe({"a/#/b": 0}), MALFORMED),
    "share without filter": (packets.subscribe({"$share/g": 0}), MALFORMED),
    "share with wildcard": (packets.subscribe({"$share/+/a": 0}), MALFORMED),
    "share with No Local": (packets.subscribe({"$share/g/a": 4}), PROTOCOL),
    "reserved option": (packets.subscribe({"a": 0x40}), MALFORMED),
    "retain handling 3": (packets.subscribe({"a": 0x30}), PROTOCOL),
    "subscription id 0": (packets.subscribe({"a": 0}, properties={packets.SUBSCRIPTION_ID: 0}), PROTOCOL),
    "nothing to unsubscribe": (packets.unsubscribe([]), PROTOCOL),
    "PINGREQ with a body": (b"\xc0\x01\0", MALFORMED),
    "second CONNECT": (packets.connect("a"), PROTOCOL),
    "AUTH": (b"\xf0\0", PROTOCOL),
    "SUBACK": (b"\x90\x04\0\1\0\0", PROTOCOL),
    "expiry only in DISCONNECT": (packets.disconnect(0, {packets.SESSION_EXPIRY: 5}), PROTOCOL),
}


@pytest.mark.slow
def test_a_bad_packet_ends_its_connection_with_its_reason(rig):
    found = {}
    for name, (data, _) in BAD_PACKETS.items():
        client = rig.connect("a")
        client.send(data, packets.publish("behind", "it"))
        found[name] = [(packet.kind, packet.reason) for packet in client.take()], client.is_closed
    assert found == {name: ([(DISCONNECT, reason)], True) for name, (_, reason) in BAD_PACKETS.items()}
    assert rig.values() == []


def with_flags(data, flags):
    return data[:9] + bytes([flags]) + data[10:]


@pytest.mark.parametrize(
    ("data", "version", "reasons", "logged"),
    [
        (packets.connect("a", version=6), 4, [1], "protocol level 6"),
        (with_flags(packets.connect("a", version=4), 0x03), 4, [], "reserved flag"),
        (with_flags(packets.connect("a"), 0x22), 5, [0x81], "and no will"),
        (packets.connect("a", version=4, password="p"), 4, [], "password without"),
        (packets.connect("", version=4, clean=False), 4, [2], "no client id"),
        (packets.connect("", version=3), 3, [2], "no client id"),
        (packets.connect("a", properties={packets.RECEIVE_MAXIMUM: 0}), 5, [0x82], "receive_maximum"),
        (packets.connect("a", properties={packets.AUTH_METHOD: "SCRAM"}), 5, [0x8C], "only a user name"),
        (packets.connect("a", properties={packets.PACKET_MAXIMUM: 6}), 5, [0x95], "too small"),
        (packets.PINGREQ, 4, [], "not CONNECT"),
        (b"GET / HTTP/1.1\r\n", 4, [], "no WebSocket"),
        (b"\x16\x03\x01", 4, [], "speaks TLS"),
    ],
)
def test_a_bad_beginning_is_refused_and_logged(rig, data, version, reasons, logged):
    client = rig.open(version=version)
    client.send(data)
    assert [(packet.kind, packet.reason) for packet in client.take()] == [(CONNACK, reason) for reason in reasons]
    assert client.is_closed
    assert logged in rig.log
