"""Where MQTT 3.1 differs from 3.1.1. Its specification does not number its rules."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import CONNACK, PUBCOMP, PUBREC, PUBREL, SUBACK, UNSUBACK


def connect_with_flags(flags, level=3):
    """Returns a CONNECT that ends behind its client id."""
    return packets.packet(0x10, packets.string("MQIsdp") + bytes([level, flags, 0, 0]) + packets.string("old"))


def reason_for(rig, data):
    client = rig.open(version=3)
    client.send(data)
    return client.expect(CONNACK).reason


def test_its_name_goes_only_with_its_level(rig):
    assert [reason_for(rig, connect_with_flags(0x02, level)) for level in (2, 3, 4, 5)] == [1, 0, 1, 1]


def test_a_client_id_may_be_long_but_not_empty(rig):
    assert rig.connect("", version=3, reason=2).is_closed
    assert not rig.connect("x" * 24, version=3).is_closed


def test_a_session_goes_on_although_connack_does_not_say_so(rig):
    client = rig.connect("old", version=3, persistent=True)
    client.subscribe("a")
    client.disconnect()
    rig.connect().publish("a", "1", properties={packets.USER: [("k", "v")]})
    client = rig.connect("old", version=3, persistent=True)
    assert (client.connack.raw, client.payloads()) == (b"\x20\x02\0\0", [b"1"])


def test_flags_without_a_meaning_are_ignored(rig):
    assert reason_for(rig, connect_with_flags(0x3B)) == 0


def test_a_login_that_is_announced_and_left_out_counts_as_none(new_rig):
    assert reason_for(new_rig(), connect_with_flags(0xC2)) == 0
    assert reason_for(new_rig(users=[user("old")]), connect_with_flags(0xC2)) == 5


def test_any_repeated_request_may_have_the_dup_flag(rig):
    client = rig.connect("old", version=3)
    client.send(packets.publish("a", "", 2, 1, version=3))
    for data in (packets.ack(PUBREL, 1), packets.subscribe({"b": 1}, version=3), packets.unsubscribe(["b"], version=3)):
        client.send(bytes([data[0] | 0x08]) + data[1:])
    assert [one.kind for one in client.take()] == [PUBREC, PUBCOMP, SUBACK, UNSUBACK]
