"""The steps of QoS 1 and 2 in both directions, repetitions, order, and the client's Receive Maximum."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import (
    MESSAGE_EXPIRY,
    PINGRESP,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    RECEIVE_MAXIMUM,
    SUBACK,
    UNSUBACK,
    ack,
)
from gateways.mqtt.spec.rules import rules


def steps(client):
    return [(one.kind, one.packet_id) for one in client.take()]


# The server receives ---


@rules(v4="4.3.2-2", v5="4.3.2-4..5")
def test_puback_follows_the_commit_and_frees_the_packet_id(rig, connect, version):
    client = connect()
    rig.cluster.held.add("mqtt")
    client.send(packets.publish("a", "first", 1, 7, version=version))
    assert client.take() == []
    rig.cluster.release()
    rig.run()
    assert steps(client) == [(PUBACK, 7)]
    client.send(packets.publish("a", "second", 1, 7, dup=True, version=version))
    assert (steps(client), rig.values()) == ([(PUBACK, 7)], [b"first", b"second"])


@rules(v4="4.3.3-2", v5="4.3.3-8 4.3.3-10..12")
def test_a_packet_id_of_qos_2_means_one_message_until_its_release(rig, connect, version):
    def publish(client, payload, dup):
        client.send(packets.publish("a", payload, 2, 7, dup=dup, version=version))
        return steps(client)

    client = connect("p", persistent=True)
    rig.cluster.held.add("mqtt")
    assert publish(client, "first", dup=False) == []
    rig.cluster.release()
    assert publish(client, "first", dup=True) == [(PUBREC, 7)] * 2
    assert publish(connect("p", persistent=True), "first", dup=False) == [(PUBREC, 7)]
    rig.restart()
    client = connect("p", persistent=True)
    assert publish(client, "first", dup=True) == [(PUBREC, 7)]
    client.send(ack(PUBREL, 7))
    assert steps(client) == [(PUBCOMP, 7)]
    rig.restart()
    assert publish(connect("p", persistent=True), "second", dup=True) == [(PUBREC, 7)]
    assert rig.values() == [b"first", b"second"]


@rules(v5="4.3.3-9")
def test_a_refused_message_does_not_hold_its_packet_id(new_rig, version):
    rig = new_rig(users=[user("u", publish=("mine",))])
    client = rig.connect("p", user="u", version=version)
    for topic in ("other", "mine"):
        client.send(packets.publish(topic, topic, 2, 7))
    assert ([one.reason for one in client.take()], rig.values()) == ([0x87, 0], [b"mine"])


@rules(v5="4.3.3-13")
def test_an_expired_message_is_still_released(rig, connect):
    client = connect()
    rig.cluster.held.add("mqtt")
    client.send(packets.publish("a", "", 2, 7, properties={MESSAGE_EXPIRY: 1}))
    rig.run(1.5)
    rig.cluster.release()
    rig.run()
    client.send(ack(PUBREL, 7))
    assert [(one.kind, one.reason) for one in client.take()] == [(PUBREC, 0), (PUBCOMP, 0)]


@rules(v4="4.6.0-2..3")
def test_acknowledgements_keep_their_order_when_a_later_message_is_committed_first(new_rig, version):
    rig = new_rig(routes={"slow": "slow"})
    client = rig.connect(version=version)
    rig.cluster.held.add("slow")
    sent = {9: ("slow", 1), 8: ("slow", 2), 7: ("quick", 1), 6: ("quick", 2)}
    client.send(*(packets.publish(topic, "", qos, number, version=version) for number, (topic, qos) in sent.items()))
    rig.cluster.release()
    rig.run()
    assert steps(client) == [(PUBACK, 9), (PUBREC, 8), (PUBACK, 7), (PUBREC, 6)]


# The server sends ---


@rules("4.3.2-1 4.3.3-1", v4="2.3.1-4", v5="2.2.1-4")
def test_packet_ids_go_round_without_0_and_without_those_in_flight(rig, connect, listen):
    client, publisher = listen("a", 2, "s"), connect()
    for qos in (1, 2, 2):
        publisher.publish("a", qos=qos)
    assert steps(client) == [(PUBLISH, 1), (PUBLISH, 2), (PUBLISH, 3)]
    client.send(ack(PUBREC, 3))
    client.expect(PUBREL)
    rig.servers["n1"].server.active.parts.presence.sessions[b"session/anonymous/s"].last_packet_id = 0xFFFE
    for qos in (1, 2, 1):
        publisher.publish("a", qos=qos)
    assert steps(client) == [(PUBLISH, 0xFFFF), (PUBLISH, 4), (PUBLISH, 5)]


@rules("3.3.1-1 4.4.0-1", v4="2.3.1-3 4.3.2-1", v5="4.3.2-2..3")
def test_qos_1_is_repeated_on_each_new_connection_until_its_puback_and_at_no_other_time(rig, connect, listen):
    client = listen("a", 1, "s", persistent=True)
    connect().publish("a", "1")
    rig.run(21)
    (first,) = client.take()
    assert (first.qos, first.dup) == (1, False)
    for _ in range(2):
        client = connect("s", persistent=True)
        assert [(one.packet_id, one.dup, one.payload) for one in client.take()] == [(first.packet_id, True, b"1")]
    client.send(ack(PUBACK, first.packet_id))
    assert connect("s", persistent=True).take() == []


@rules("3.3.1-1 4.4.0-1", v4="2.3.1-6 4.3.3-1", v5="2.2.1-5 4.3.3-2..6")
def test_qos_2_repeats_only_its_latest_step_also_after_a_fail_over(rig, connect, listen):
    client = listen("a", 2, "s", persistent=True)
    connect().publish("a", qos=2)
    first = client.expect(PUBLISH)
    assert (first.qos, first.dup) == (2, False)
    rig.restart()
    client = connect("s", persistent=True)
    assert [(one.kind, one.packet_id, one.dup) for one in client.take()] == [(PUBLISH, first.packet_id, True)]
    client.send(ack(PUBREC, first.packet_id))
    assert steps(client) == [(PUBREL, first.packet_id)]
    rig.restart()
    client = connect("s", persistent=True)
    assert steps(client) == [(PUBREL, first.packet_id)]
    client.send(ack(PUBCOMP, first.packet_id))
    assert connect("s", persistent=True).take() == []


@rules(v5="4.3.3-7")
def test_a_message_that_was_sent_no_longer_expires(rig, connect, listen):
    client = listen("a", 2, "s", persistent=True)
    connect().publish("a", "1", 2, properties={MESSAGE_EXPIRY: 1})
    client.drop()
    rig.run(2)
    assert connect("s", persistent=True).payloads() == [b"1"]


@rules(v5="4.4.0-2 4.3.3-4")
def test_a_message_that_the_client_refuses_is_settled(connect, listen):
    client = listen("a", 2, "s", persistent=True)
    for qos, kind in ((1, PUBACK), (2, PUBREC)):
        connect().publish("a", qos=qos)
        client.send(ack(kind, client.expect(PUBLISH).packet_id, 0x97))
    assert (client.take(), connect("s", persistent=True).take()) == ([], [])


@rules(v4="4.6.0-1 4.6.0-4")
def test_repetitions_keep_the_order_of_sending_and_releases_that_of_the_receipts(rig, connect, listen):
    client, publisher = listen("a", 2, "s", persistent=True), connect()
    for qos in (2, 1, 2, 2, 1):
        publisher.publish("a", qos=qos)
    ids = [one.packet_id for one in client.take()]
    client.send(ack(PUBREC, ids[3]), ack(PUBREC, ids[0]))
    expected = [(PUBREL, ids[3]), (PUBREL, ids[0])]
    assert steps(client) == expected
    expected += [(PUBLISH, ids[index]) for index in (1, 2, 4)]
    assert steps(connect("s", persistent=True)) == expected
    rig.restart()
    assert steps(connect("s", persistent=True)) == expected


@rules("4.6.0-5..6")
def test_a_topics_messages_keep_their_order_through_windows_backlogs_and_absences(new_rig, version):
    rig = new_rig(unacknowledged=3, backlog=4)
    publisher = rig.connect(version=version)
    for qos in (1, 2):
        client = rig.connect("s", persistent=True, version=version)
        client.subscribe("a", 2)
        payloads = [b"%d" % number for number in range(1, 31)]
        data = [packets.publish("a", payload, qos, int(payload), version=version) for payload in payloads]
        publisher.send(*data[:10])
        client.drop()
        publisher.send(*data[10:20])
        client = rig.connect("s", persistent=True, version=version)
        publisher.send(*data[20:])
        assert client.payloads() == payloads


@rules(v5="3.3.4-9 4.9.0-1..2")
def test_only_the_last_step_of_a_delivery_makes_room_for_the_next(connect, listen):
    client, publisher = listen("a", 2, properties={RECEIVE_MAXIMUM: 2}), connect()
    for qos in (2, 1, 2, 1, 1, 1):
        publisher.publish("a", qos=qos)
    assert steps(client) == [(PUBLISH, 1), (PUBLISH, 2)]
    exchanges = [
        (ack(PUBREC, 1), (PUBREL, 1)),
        (ack(PUBCOMP, 1), (PUBLISH, 3)),
        (ack(PUBACK, 2), (PUBLISH, 4)),
        (ack(PUBREC, 3, 0x80), (PUBLISH, 5)),
    ]
    for request, answer in exchanges:
        client.send(request)
        assert steps(client) == [answer]


@rules(v5="3.3.4-10 4.9.0-3")
def test_a_full_window_holds_back_no_answer(connect, listen):
    client = listen("a", 1, properties={RECEIVE_MAXIMUM: 1})
    for _ in range(2):
        connect().publish("a")
    client.expect(PUBLISH)
    client.send(packets.PINGREQ, packets.subscribe({"b": 1}), packets.unsubscribe(["b"]))
    client.send(packets.publish("c", "", 1, 1), packets.publish("c", "", 2, 2))
    client.send(ack(PUBREL, 2))
    assert [one.kind for one in client.take()] == [PINGRESP, SUBACK, UNSUBACK, PUBACK, PUBREC, PUBCOMP]
