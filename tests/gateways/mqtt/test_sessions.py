"""Sessions, their backlogs, and what of them is saved when."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import CONNACK, DISCONNECT, PUBACK, PUBLISH, PUBREC, PUBREL, RECEIVE_MAXIMUM, SESSION_EXPIRY

from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.status import status_of


def numbers(rig, values, key=b"a", topic="mqtt"):
    for value in values:
        rig.cluster.produce(topic, [(key, b"%d" % value, ())])
    rig.run()


def as_bytes(values):
    return [b"%d" % value for value in values]


def away(rig, topic_filter="a", options=1, name="s"):
    client = rig.connect(name, persistent=True)
    client.subscribe(topic_filter, options)
    client.disconnect()


@pytest.mark.parametrize("version", [3, 4, 5])
def test_a_persistent_session_gets_what_it_has_missed_but_for_qos_0(rig, version):
    client = rig.connect("s", persistent=True, version=version)
    assert not client.connack.is_present
    client.subscribe("a", 2)
    client.disconnect()
    other = rig.connect("other")
    for qos in (0, 1, 2):
        other.publish("a", str(qos), qos)
    client = rig.connect("s", persistent=True, version=version)
    assert client.connack.is_present == (version != 3)
    assert client.payloads() == [b"1", b"2"]
    client = rig.connect("s", version=version)
    other.publish("a", "no longer subscribed")
    assert (client.connack.is_present, client.payloads()) == (False, [])
    assert b"session/anonymous/s" not in rig.cluster.table()


def test_a_second_connection_takes_the_session_and_an_empty_id_gets_its_own(rig):
    first, second = rig.connect("a"), rig.connect("a")
    assert (first.expect(DISCONNECT).reason, first.is_closed, second.is_closed) == (0x8E, True, False)
    nameless = [rig.connect(""), rig.connect("")]
    assert len({client.connack.properties[packets.ASSIGNED_ID] for client in nameless if not client.is_closed}) == 2


def test_clean_sessions_and_an_idle_server_write_nothing(rig):
    before = rig.cluster.logs["_mqtt"][0].end
    client = rig.connect("a")
    client.subscribe("a", 2)
    rig.run(30)
    assert rig.cluster.logs["_mqtt"][0].end == before
    client.publish("a", "x", 2)
    client.messages()
    rig.run(30)
    assert [record.key for record in rig.cluster.records("_mqtt")[before:]] == [b"positions"]


def test_answers_wait_until_the_session_is_saved_and_share_a_batch(rig):
    client = rig.connect("s", persistent=True)
    client.subscribe("two", 2)
    client.send(packets.publish("other", "x", 2, 9))
    rig.produce("two", b"x", {"mqtt.qos": b"2"})
    packet_id = client.take()[-1].packet_id
    rig.cluster.held.add("_mqtt")
    client.send(packets.subscribe({"b": 1}), packets.unsubscribe(["b"]), packets.ack(PUBREL, 9))
    client.send(packets.ack(PUBREC, packet_id))
    rig.produce("two", b"y", {"mqtt.qos": b"2"})
    newcomers = [rig.open() for _ in range(3)]
    for number, newcomer in enumerate(newcomers):
        newcomer.send(packets.connect(f"n{number}", will=packets.Will("will")))
    assert [one.take() for one in (client, *newcomers)] == [[]] * 4
    batches = len(rig.cluster.logs["_mqtt"][0].batches)
    rig.cluster.release()
    rig.run()
    assert [one.kind for one in client.take()] == [packets.SUBACK, packets.UNSUBACK, packets.PUBCOMP, PUBREL, PUBLISH]
    assert [[packet.kind for packet in one.take()] for one in newcomers] == [[CONNACK]] * 3
    assert len(rig.cluster.logs["_mqtt"][0].batches) == batches + 2


@pytest.mark.parametrize("fails_over", [False, True])
def test_unacknowledged_messages_come_again_with_their_ids_and_within_the_new_window(rig, fails_over):
    client = rig.connect("s", persistent=True)
    client.subscribe("a", 2)
    for qos in (b"2", b"1", b"2", b"1"):
        rig.produce("a", qos, {"mqtt.qos": qos})
    first = client.take()
    client.send(packets.ack(PUBREC, first[0].packet_id))
    if fails_over:
        rig.restart()
    client = rig.connect("s", persistent=True, properties={RECEIVE_MAXIMUM: 2})
    assert [(one.kind, one.packet_id) for one in client.received] == [
        (PUBREL, first[0].packet_id), (PUBLISH, first[1].packet_id),
    ]  # fmt: skip
    assert [(one.packet_id, one.payload, one.dup) for one in client.messages()] == [
        (one.packet_id, one.payload, True) for one in first[1:]
    ]


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_backlog_beyond_its_list_is_read_from_the_log_in_order(new_rig, fails_over):
    rig = new_rig(routes={"b": "other"}, backlog=5, unacknowledged=3)
    away(rig, "+")
    numbers(rig, range(20))
    numbers(rig, range(20, 30), b"b", "other")
    numbers(rig, [-1], b"not/wanted")
    rig.produce("a", b"lost", {"mqtt.qos": b"0"})
    rig.run(10)
    (status,) = status_of(None, [one for one in rig.cluster.records("_mqtt") if b"session" in one.key][-1:]).sessions
    assert (status.client, status.backlog, status.has_more) == ("s", 5, True)
    if fails_over:
        rig.restart()
    client = rig.connect("s", persistent=True)
    numbers(rig, [30])
    found = client.messages()
    assert [one.payload for one in found if one.topic == "a"] == as_bytes([*range(20), 30])
    assert [one.payload for one in found if one.topic == "b"] == as_bytes(range(20, 30))
    numbers(rig, [31])
    assert client.payloads() == [b"31"]


def test_a_session_may_end_while_it_waits_for_its_turn_to_read(new_rig):
    rig = new_rig(backlog=0)
    names = [f"s{number}" for number in range(6)]
    for name in names:
        away(rig, name=name)
    numbers(rig, range(3))
    clients = [rig.open() for _ in names]
    for name, client in zip(names, clients, strict=True):
        client.socket.write(packets.connect(name, clean=False))
    rig.run(0.0004)
    rig.cluster.cut_off.add("n1")
    clients[-1].drop()
    rig.cluster.release()
    assert [client.payloads() for client in clients[:-1]] == [as_bytes(range(3))] * 5


def test_one_command_behind_many_messages_costs_one_small_fetch(rig):
    away(rig, "command")
    rig.cluster.produce("mqtt", [(b"noise", b"x", ())] * 2000)
    numbers(rig, [1], b"command")
    rig.cluster.produce("mqtt", [(b"noise", b"x", ())] * 2000)
    rig.run(10)
    rig.restart()
    rig.cluster.requests.clear()
    assert rig.connect("s", persistent=True).payloads() == [b"1"]
    assert [(one.offset, one.max_bytes) for one in rig.cluster.requests if hasattr(one, "offset")] == [(2001, 1)]


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_subscription_made_during_a_backlog_gets_nothing_older(new_rig, fails_over):
    rig = new_rig(backlog=2, unacknowledged=1)
    away(rig)
    numbers(rig, range(5))
    numbers(rig, [-1], b"b")
    client = rig.connect("s", persistent=True)
    client.subscribe("b")
    numbers(rig, [5], b"b")
    if fails_over:
        rig.restart()
        client = rig.connect("s", persistent=True)
    assert client.payloads() == as_bytes(range(6))


def test_a_repeated_subscription_gets_the_retained_message_behind_its_backlog(rig):
    away(rig)
    for value in (b"old", b"new"):
        rig.produce("a", value, {"mqtt.retain": b"1"})
    client = rig.open()
    client.send(packets.connect("s", clean=False), packets.subscribe({"a": 1}))
    assert [(one.payload, one.retain) for one in client.messages()] == [
        (b"old", False),
        (b"new", False),
        (b"new", True),
    ]


def test_retention_removes_waiting_messages_and_the_log_names_the_client(new_rig):
    rig = new_rig(backlog=2)
    away(rig, name="valve7")
    numbers(rig, range(6))
    rig.cluster.logs["mqtt"][0].start = rig.cluster.records("mqtt")[4].offset
    assert rig.connect("valve7", persistent=True).payloads() == [b"4", b"5"]
    assert "MQTT client 'valve7' of user anonymous has lost 2 waiting messages of mqtt/0, which retention" in rig.log


@pytest.mark.parametrize("restarts", [False, True])
def test_results_that_an_app_has_discarded_are_no_lost_messages(new_rig, restarts):
    rig = new_rig(backlog=2)
    away(rig, name="display")
    numbers(rig, range(6))
    log = rig.cluster.logs["mqtt"][0]
    log.start = rig.cluster.records("mqtt")[4].offset
    log.is_emptied = True
    if restarts:
        rig.restart()
    assert rig.connect("display", persistent=True).payloads() == [b"4", b"5"]
    assert "lost" not in rig.log
    assert "deleted" not in rig.log


def test_a_session_expires_by_active_time_alone(rig):
    def is_present():
        client = rig.connect("s", clean=False, properties={SESSION_EXPIRY: 20})
        client.disconnect()
        return client.connack.is_present

    assert not is_present()
    rig.run(15)
    rig.servers["n1"].kill()
    rig.run(1000)
    rig.start()
    assert is_present()
    rig.run(15)
    rig.restart(in_order=True)
    rig.run(7)
    assert b"session/anonymous/s" not in rig.cluster.table()
    assert not is_present()


def test_disconnect_can_end_a_session(rig):
    rig.connect("s", persistent=True).disconnect(0, {SESSION_EXPIRY: 0})
    rig.restart()
    assert not rig.connect("s", persistent=True).connack.is_present


@pytest.mark.parametrize("version", [4, 5])
def test_a_session_without_an_expiry_outlasts_any_absence_and_any_retention(rig, version):
    rig.cluster.alter_topic("mqtt", retention="1h")
    rig.run(0.3)
    client = rig.connect("s", persistent=True, version=version)
    assert SESSION_EXPIRY not in client.connack.properties
    client.subscribe("a")
    client.disconnect()
    (session,) = rig.servers["n1"].server.active.parts.presence.absent
    session.absent_since -= 0xFFFF_FFFF
    rig.produce("a", b"open")
    rig.run(3)
    assert rig.connect("s", persistent=True, version=version).payloads() == [b"open"]


def test_an_acknowledgement_of_the_wrong_kind_ends_the_connection_and_keeps_the_message(rig):
    client = rig.connect("s", persistent=True)
    client.subscribe("a", 2)
    rig.produce("a", b"x", {"mqtt.qos": b"2"})
    client.send(packets.ack(PUBACK, client.expect(PUBLISH).packet_id))
    assert client.expect(DISCONNECT).reason == 0x82
    assert rig.connect("s", persistent=True).payloads() == [b"x"]


FORMAT_1 = {
    b"positions": {"format": 1, "positions": {"mqtt/0": [1, -1, 0]}, "routes": []},
    b"retained/r": {"format": 1, "timestamp": 5, "payload": b"kept", "headers": [["mqtt.retain", b"1"]]},
    b"session/anonymous/s": {
        "format": 1, "token": b"0123", "expiry": 600, "subscriptions": [[b"a", 2, 7], [b"r", 1, 0, None, b""]],
        "received": [4], "in_flight": [[9]], "backlog": [["mqtt/0", [0]]], "positions": {"mqtt/0": 1},
        "a field of a later version": 1,
    },
    b"session/anonymous/junk": "no session",
}  # fmt: skip


def test_the_first_format_opens(new_rig):
    rig = new_rig(topics=False)
    rig.cluster.create_topic("mqtt")
    numbers(rig, [0, 1])
    rig.cluster.create_topic("_mqtt", cleanup="compact")
    rig.cluster.produce("_mqtt", [(key, snapshot.encode(value), ()) for key, value in FORMAT_1.items()])
    client = rig.connect("s", persistent=True)
    assert client.expect(PUBREL).packet_id == 9
    assert client.payloads() == [b"0", b"kept", b"1"]
    client.send(packets.publish("a", "stored before", 2, 4, dup=True))
    assert rig.values() == [b"0", b"1"]
    assert "ignores 'session/anonymous/junk'" in rig.log


def test_a_later_format_ends_the_server_and_stays_as_it_is(rig):
    rig.servers["n1"].kill()
    rig.cluster.produce("_mqtt", [(b"session/anonymous/s", snapshot.encode({"format": 2}), ())])
    process = rig.start(wait=False)
    with pytest.raises(AssertionError, match="has the format 2, and this version reads up to 1"):
        rig.run(2)
    assert not process.is_alive
    assert b"session/anonymous/s" in rig.cluster.table()
