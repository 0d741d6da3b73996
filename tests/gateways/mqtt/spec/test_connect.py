"""CONNECT and CONNACK, client ids, sessions and the keep-alive."""

from __future__ import annotations

import string

from gateways.mqtt import packets
from gateways.mqtt.harness import PASSWORD, user
from gateways.mqtt.packets import (
    ASSIGNED_ID,
    AUTH_METHOD,
    CONNACK,
    DISCONNECT,
    PACKET_MAXIMUM,
    PINGRESP,
    PUBACK,
    PUBLISH,
    SESSION_EXPIRY,
    SUBACK,
    Will,
)
from gateways.mqtt.spec.rules import rules

MALFORMED, PROTOCOL_ERROR = 0x81, 0x82
CLEAN, WILL, WILL_QOS_1, WILL_QOS_2, WILL_RETAIN, HAS_PASSWORD, HAS_USER = 0x02, 0x04, 0x08, 0x10, 0x20, 0x40, 0x80
KEEP_ALIVE, REQUEST_RESPONSE, RESPONSE_INFORMATION = 0x13, 0x19, 0x1A


def raw_connect(level, flags, *fields, name="MQTT"):
    """Returns a CONNECT whose flags need not fit its fields. A text is a string, and bytes stay as they are."""
    head = packets.string(name) + bytes([level, flags, 0, 0]) + packets.properties_of(None, level)
    payload = b"".join(packets.string(field) if isinstance(field, str) else field for field in fields)
    return packets.packet(0x10, head + payload)


def will_fields(version):
    return packets.properties_of(None, version), "topic", "payload"


def answers(rig, version, *data):
    """Returns what a new connection gets for some bytes, and whether it is closed then."""
    client = rig.open(version=version)
    client.send(*data)
    rig.run(0.3)
    return client.take(), client.is_closed


@rules("3.1.0-1")
def test_nothing_but_connect_opens_a_connection(rig, version):
    for first in (packets.PINGREQ, packets.publish("a", version=version), packets.disconnect()):
        assert answers(rig, version, first, packets.connect("a", version=version)) == ([], True)
    assert rig.values() == []


@rules("3.1.0-2", v5="3.2.0-2")
def test_a_second_connect_ends_the_connection(assert_ends, version):
    assert_ends(PROTOCOL_ERROR, packets.connect("a", version=version))


@rules("3.1.2-1")
def test_another_protocols_name_ends_the_connection(rig, version):
    for name in ("mqtt", "MQTTS", ""):
        assert answers(rig, version, raw_connect(version, CLEAN, "a", name=name)) == ([], True)


@rules("3.1.2-2")
def test_an_unknown_level_is_told_in_the_form_that_most_clients_read(rig, version):
    for level in (0, 3, 6, 0x80, 0x83, 0x85):  # 0x84 is a bridge
        (connack,), is_closed = answers(rig, version, raw_connect(level, CLEAN, "a"))
        assert (connack.raw, is_closed) == (b"\x20\x02\0\1", True)


@rules("3.1.2-3 3.1.4-1", v4="3.2.2-6", v5="3.14.0-1")
def test_the_reserved_flag_is_refused(assert_refused, version):
    assert_refused(MALFORMED, raw_connect(version, CLEAN | 0x01, "a"))


@rules("3.1.2-9 3.1.2-11 3.1.2-13", v4="3.1.2-14..15", v5="3.1.2-12")
def test_a_wills_flags_and_fields_come_together(assert_refused, version):
    will = will_fields(version)
    assert_refused(MALFORMED, *(raw_connect(version, flag, "a") for flag in (WILL_QOS_1, WILL_QOS_2, WILL_RETAIN)))
    assert_refused(MALFORMED, *(raw_connect(version, WILL, "a", *will[:count]) for count in (0, 1, 2)))
    assert_refused(MALFORMED, raw_connect(version, CLEAN, "a", *will))
    assert_refused(MALFORMED, raw_connect(version, WILL | WILL_QOS_1 | WILL_QOS_2, "a", *will))


@rules("3.1.3-3", v4="3.1.2-18..21", v5="3.1.2-16..19")
def test_the_fields_of_a_login_are_those_that_the_flags_announce(assert_refused, version):
    counts = {CLEAN: (0, 2), HAS_USER: (1, 3), HAS_USER | HAS_PASSWORD: (2, 4)}
    for flags, wrong_counts in counts.items():
        assert_refused(MALFORMED, *(raw_connect(version, flags, *["a"] * count) for count in wrong_counts))


@rules(v4="3.1.2-22")
def test_only_mqtt_5_takes_a_password_without_a_name(rig, assert_refused):
    assert_refused(MALFORMED, packets.connect("a", password="p", version=4))
    assert rig.connect("a", password="p", version=5).connack.reason == 0


@rules("3.1.3-1")
def test_the_fields_are_read_in_their_order(new_rig, version):
    rig = new_rig(users=[user("name")])
    client = rig.open(version=version)
    flags = CLEAN | WILL | HAS_USER | HAS_PASSWORD
    client.send(raw_connect(version, flags, "id", *will_fields(version), "name", PASSWORD))
    assert b"session/name/id" in rig.cluster.table()
    client.drop()
    assert [record[:2] for record in rig.records()] == [(b"topic", b"payload")]


@rules("3.1.3-5", v4="3.1.4-4", v5="3.1.4-5 3.2.2-1")
def test_short_and_long_client_ids_are_accepted(connect):
    letters = string.digits + string.ascii_letters
    for client_id in ("0", letters[:23], letters[23:46], letters[46:], "Ofen/Süd #1" * 20):
        assert connect(client_id).connack.raw[2:4] == b"\0\0"


@rules("3.1.3-6")
def test_clients_without_an_id_do_not_meet(connect, listen):
    one, other = listen("a"), listen("b")
    connect().publish("a", "1")
    assert (one.payloads(), other.payloads(), one.is_closed, other.is_closed) == ([b"1"], [], False, False)


@rules(v5="3.1.3-7 3.2.2-16")
def test_an_assigned_id_is_new_and_leads_back_to_its_session(connect):
    ids = [connect(persistent=True).connack.properties[ASSIGNED_ID] for _ in range(3)]
    assert len(set(ids)) == 3
    again = connect(ids[0], persistent=True).connack
    assert (again.is_present, ASSIGNED_ID in again.properties) == (True, False)


@rules(v4="3.1.3-7..9")
def test_a_persistent_session_needs_an_id(connect):
    assert connect(persistent=True, reason=2).is_closed


@rules(v5="3.1.3-8")
def test_a_client_id_with_a_control_character_is_refused(assert_refused):
    assert_refused(MALFORMED, packets.connect("line\nbreak"))


@rules(v4="3.1.4-5 3.2.2-4..5", v5="3.1.4-2 3.1.4-6 3.2.2-6..8")
def test_a_refused_client_learns_nothing_of_its_session_and_changes_nothing(new_rig, version):
    rig = new_rig(users=[user("u")])
    owner = rig.connect("a", user="u", persistent=True, version=version)
    request = packets.connect("a", clean=False, user="u", password="wrong", will=Will("w"), version=version)
    (connack,), is_closed = answers(rig, version, request, packets.publish("a", version=version))
    assert (connack.kind, connack.is_present, connack.reason) == (CONNACK, False, {4: 4, 5: 0x86}[version])
    assert (is_closed, owner.is_closed, rig.values()) == (True, False, [])


@rules(v5="3.1.2-24 3.2.2-19..20")
def test_a_connack_never_exceeds_the_clients_packet_size(rig, version):
    def refusal(size):
        return answers(rig, version, packets.connect("a", properties={AUTH_METHOD: "x", PACKET_MAXIMUM: size}))[0]

    assert packets.REASON_STRING in refusal(200)[0].properties
    assert [one.raw for one in refusal(20)] == [b"\x20\x03\0\x8c\0"]
    assert refusal(4) == []
    (connack,), is_closed = answers(rig, version, packets.connect("", properties={PACKET_MAXIMUM: 10}))
    assert (connack.raw, is_closed) == (b"\x20\x03\0\x95\0", True)


@rules(v5="4.12.0-1")
def test_an_authentication_method_is_refused(assert_refused):
    assert_refused(0x8C, packets.connect("a", properties={AUTH_METHOD: "SCRAM-SHA-256"}))


@rules(v5="3.1.2-28 4.12.0-6")
def test_connack_has_nothing_that_was_not_asked_for(connect):
    client = connect("a", properties={REQUEST_RESPONSE: 0})
    assert not {RESPONSE_INFORMATION, AUTH_METHOD} & set(client.connack.properties)
    assert client.take() == []


@rules("3.2.0-1")
def test_connack_comes_first_even_if_it_has_to_wait(rig, connect, listen, version):
    listen("a", 1, "s", persistent=True).disconnect()
    connect().publish("a")
    rig.cluster.held.add("_mqtt")
    client = rig.open(version=version)
    requests = packets.PINGREQ + packets.subscribe({"b": 0}, version=version) + packets.publish("c", version=version)
    client.send(packets.connect("s", clean=False, version=version), requests)
    assert client.received == []
    rig.cluster.release()
    rig.run()
    first, *others = (one.kind for one in client.take())
    assert (first, sorted(others)) == (CONNACK, [PUBLISH, PUBACK, SUBACK, PINGRESP])


@rules(v4="3.1.4-2", v5="3.1.4-3")
def test_a_client_id_has_one_connection(connect, version):
    former = connect("a")
    connect("A")
    assert not former.is_closed
    latter = connect("a")
    assert (former.is_closed, latter.is_closed) == (True, False)
    assert [(one.kind, one.reason) for one in former.take()] == [(DISCONNECT, 0x8E)] * (version == 5)


@rules("3.1.3-2 4.5.0-1", v4="3.1.2-4..5 3.2.2-2..3 4.1.0-1", v5="3.1.2-5..6 3.1.2-23 3.2.2-3")
def test_a_session_keeps_its_subscriptions_and_their_messages_also_through_a_fail_over(rig, connect, listen):
    client = listen("a", 2, "s", persistent=True)
    assert not client.connack.is_present
    client.disconnect()
    publisher = connect()
    for qos in (1, 2):
        publisher.publish("a", f"qos {qos}", qos)
    rig.restart()
    stranger, client = connect("t", persistent=True), connect("s", persistent=True)
    assert (stranger.connack.is_present, client.connack.is_present) == (False, True)
    connect().publish("a", "new")
    assert (stranger.payloads(), client.payloads()) == ([], [b"qos 1", b"qos 2", b"new"])


@rules(v4="3.1.2-6 3.1.4-3 3.2.2-1", v5="3.1.2-4 3.1.4-4 3.2.2-2")
def test_a_clean_start_forgets_the_former_session_and_leaves_none(rig, connect, listen):
    listen("a", 1, "s", persistent=True).disconnect()
    publisher = connect()
    publisher.publish("a", "waiting")
    client = listen("b", 1, "s")
    publisher.publish("a", "new")
    assert (client.connack.is_present, client.payloads()) == (False, [])
    client.disconnect()
    publisher.publish("b")
    client = connect("s", persistent=True)
    assert (client.connack.is_present, client.payloads()) == (False, [])


@rules(v4="4.1.0-2", v5="4.1.0-1")
def test_a_connected_session_does_not_expire(rig, connect, listen):
    clients = [listen("a"), listen("a", 1, "s", persistent=True, properties={SESSION_EXPIRY: 1})]
    rig.run(3)
    connect().publish("a", "1")
    assert [client.payloads() for client in clients] == [[b"1"], [b"1"]]


@rules(v5="4.1.0-2")
def test_an_absent_session_ends_with_its_interval(rig, connect):
    for absence, is_present in ((1.8, True), (2.1, False)):
        connect("s", properties={SESSION_EXPIRY: 2}).drop()
        rig.run(absence)
        assert connect("s", clean=False).connack.is_present == is_present


@rules(v4="3.1.2-24", v5="3.1.2-22 3.2.2-22")
def test_silence_for_one_and_a_half_keep_alives_counts_as_a_broken_connection(rig, connect, version):
    unlimited = connect(keep_alive=0)
    client = connect(keep_alive=2, will=Will("w"))
    assert KEEP_ALIVE not in client.connack.properties
    for data in (packets.PINGREQ, packets.unsubscribe(["a"], version=version)):
        rig.run(2.9)
        client.send(data)
    rig.run(2.9)
    assert not client.is_closed
    rig.run(0.7)
    assert (client.is_closed, rig.values(), unlimited.is_closed) == (True, [b"gone"], False)
