"""A message is a record, and a record is a message: routes, headers, acknowledgements and schemas."""

from __future__ import annotations

import zlib

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import PUBACK, PUBCOMP, PUBREC, PUBREL, Will

from zbroker.errors import RequestTimedOut
from zbroker.protocol.messages import Fetch

ROUTES = {"plant/#": "readings", "valves/#": "commands"}
REFUSED = "_mqtt.refused.readings"
NUMBERS = '{"type": "number"}'


@pytest.mark.parametrize("version", [3, 4, 5])
def test_a_message_of_each_qos_is_stored_in_its_routes_topic_and_delivered(new_rig, version):
    rig = new_rig(routes=ROUTES)
    client = rig.connect("a", version=version)
    assert client.subscribe("#", 2) == 2
    client.publish("plant/1", "zero", 0)
    client.publish("plant/1", "", 1)
    client.publish("lamp", "two", 2)
    client.publish("lamp", "", 1, retain=True)
    assert rig.records("readings") == [(b"plant/1", b"zero", {"mqtt.qos": b"0"}), (b"plant/1", b"", {})]
    assert rig.records() == [(b"lamp", b"two", {"mqtt.qos": b"2"}), (b"lamp", None, {"mqtt.retain": b"1"})]
    assert [(one.payload, one.qos) for one in client.messages()] == [(b"zero", 0), (b"", 1), (b"two", 2), (b"", 1)]


def test_properties_become_headers_and_come_back(rig):
    client = rig.connect("a")
    client.subscribe("a", identifier=7)
    properties = {
        packets.UTF8: 1, packets.MESSAGE_EXPIRY: 60, packets.CONTENT_TYPE: b"text/plain",
        packets.RESPONSE_TOPIC: b"answers", packets.CORRELATION: b"\0\1",
    }  # fmt: skip
    client.publish("a", "x", properties=properties | {packets.USER: [("k", "1"), ("mqtt.retain", "1"), ("k", "2")]})
    assert rig.cluster.records("mqtt")[0].headers == (
        ("mqtt.expiry", b"60"), ("mqtt.utf8", b"1"), ("mqtt.content_type", b"text/plain"),
        ("mqtt.response_topic", b"answers"), ("mqtt.correlation", b"\0\1"), ("k", b"1"), ("k", b"2"),
    )  # fmt: skip
    (message,) = client.messages()
    assert message.properties == properties | {packets.USER: [("k", "1"), ("k", "2")], packets.SUBSCRIPTION_ID: [7]}


def test_an_alias_stands_for_its_topic(rig):
    client = rig.connect("a")
    client.publish("long/topic", "1", properties={packets.ALIAS: 3})
    client.publish("", "2", properties={packets.ALIAS: 3})
    assert rig.records() == [(b"long/topic", b"1", {}), (b"long/topic", b"2", {})]


def test_a_record_is_delivered_only_if_its_key_routes_to_its_topic(new_rig):
    rig = new_rig(routes=ROUTES)
    valve = rig.connect("valve")
    valve.subscribe("#", 2)
    rig.produce("valves/7", b"from readings", topic="readings")
    for key in (None, b"", b"valves/+", b"valves/\xff"):
        rig.produce(key, b"no MQTT topic", topic="commands")
    rig.produce("valves/7", b"open", topic="commands")
    rig.produce("valves/7", None, topic="commands")
    assert [(one.topic, one.payload, one.qos) for one in valve.messages()] == [
        ("valves/7", b"open", 1), ("valves/7", b"", 1),
    ]  # fmt: skip


def test_only_a_command_in_the_wrong_topic_is_reported(new_rig):
    rig = new_rig(routes=ROUTES)
    rig.produce("valves/7", b"nobody listens")
    rig.connect("valve").subscribe("#")
    rig.produce("oven-1", b"a key that is not meant for MQTT", topic="readings")
    assert rig.counts("dropped_messages_total") == {}
    rig.produce("valves/7", b"open")
    assert "'valves/7' in the topic mqtt reaches no MQTT subscriber; write it to the topic commands" in rig.log
    assert rig.counts("dropped_messages_total") == {"misrouted": 1}


def test_headers_that_mqtt_cannot_carry_are_ignored(rig):
    client = rig.connect("a")
    client.subscribe("a", 2)
    headers = {
        "mqtt.qos": b"7", "mqtt.retain": b"no", "mqtt.expiry": b"-1", "mqtt.response_topic": b"#",
        "mqtt.content_type": b"\xff", "binary": b"\xff", "lines": b"a\nb", "empty": None,
    }  # fmt: skip
    rig.produce("a", b"x", headers)
    (message,) = client.messages()
    assert (message.qos, message.properties) == (1, {packets.USER: [("empty", "")]})
    assert rig.counts("retained_messages") == {"": 0}


def test_the_keys_crc_chooses_the_partition(new_rig):
    rig = new_rig(topics=False)
    rig.cluster.create_topic("_mqtt", cleanup="compact")
    rig.cluster.create_topic("mqtt", 4)
    client = rig.connect("a")
    client.send(*(packets.publish(f"t{number}", packet_id=number) for number in range(1, 20)))
    assert [packet.packet_id for packet in client.take()] == list(range(1, 20))
    assert all(one.partition == zlib.crc32(one.key) % 4 for one in rig.cluster.records("mqtt"))


def test_nothing_is_acknowledged_or_delivered_before_its_commit_and_acknowledgements_keep_their_order(new_rig):
    rig = new_rig(routes=ROUTES)
    subscriber, client = rig.connect("s"), rig.connect("a")
    subscriber.subscribe("plant/#")
    rig.cluster.held.add("readings")
    client.send(packets.publish("plant/1", "slow", 1, 1), packets.publish("lamp", "quick", 1, 2), packets.PINGREQ)
    assert rig.values() == [b"quick"]
    assert [packet.kind for packet in client.take()] == [packets.PINGRESP]
    assert subscriber.take() == []
    rig.cluster.release()
    assert subscriber.payloads() == [b"slow"]
    assert [(packet.kind, packet.packet_id) for packet in client.take()] == [(PUBACK, 1), (PUBACK, 2)]


def test_a_lone_message_leaves_at_once_and_the_next_ones_share_a_batch(rig):
    clients = [rig.connect(f"c{number}") for number in range(5)]
    rig.cluster.requests.clear()
    for client in clients:
        client.socket.write(packets.publish("a"))
        rig.run(0.0015)
    assert [len(client.received) for client in clients] == [1, 0, 0, 0, 0]
    rig.run()
    assert [batch.header.span for batch in rig.cluster.logs["mqtt"][0].batches[1:]] == [1, 4]


def test_a_busy_server_does_not_fetch_its_own_batches_but_finds_those_of_others(rig):
    subscriber, client = rig.connect("s"), rig.connect("a")
    subscriber.subscribe("command")
    rig.cluster.requests.clear()
    for step in range(100):
        client.socket.write(packets.publish("a", qos=0))
        rig.run(0.002)
        if step == 50:
            rig.cluster.produce("mqtt", [(b"command", b"stop", ())])
    assert [packet.payload for packet in subscriber.take()] == [b"stop"]
    assert sum(isinstance(request, Fetch) for request in rig.cluster.requests) <= 4


def test_a_client_that_sends_everything_and_closes_at_once_is_heard(rig):
    client = rig.open()
    client.socket.write(packets.connect("a", will=Will("will")) + packets.publish("a", "x", 0) + packets.disconnect())
    client.drop()
    rig.run(40)
    assert rig.values() == [b"x"]


def test_a_repetition_with_qos_2_waits_for_the_same_commit(rig):
    first = rig.connect("a", persistent=True)
    rig.cluster.held.add("mqtt")
    first.send(packets.publish("a", "once", 2, 5))
    second = rig.connect("a", persistent=True)
    second.send(packets.publish("a", "once", 2, 5, dup=True))
    assert second.take() == []
    rig.cluster.release()
    rig.run()
    second.send(packets.publish("a", "once", 2, 5, dup=True), packets.ack(PUBREL, 5), packets.ack(PUBREL, 5))
    assert [(one.kind, one.reason) for one in second.take()] == [
        (PUBREC, 0),
        (PUBREC, 0),
        (PUBCOMP, 0),
        (PUBCOMP, 0x92),
    ]
    second.send(packets.publish("a", "next", 2, 5))
    assert rig.values() == [b"once", b"next"]


def test_an_open_transaction_holds_back_deliveries_but_no_acknowledgement(rig):
    client = rig.connect("a")
    client.subscribe("a")
    log = rig.cluster.logs["mqtt"][0]
    log.stable = log.end
    rig.produce("a", b"in the transaction")
    rig.run(1)
    client.publish("a", "behind it")
    assert client.payloads() == []
    log.stable = None
    log.wake()
    assert client.payloads() == [b"in the transaction", b"behind it"]


def test_a_misfit_goes_to_a_topic_of_its_own_and_reaches_nobody(new_rig):
    rig = new_rig(routes=ROUTES)
    rig.cluster.alter_topic("readings", schema=NUMBERS, retention="30d")
    rig.run(0.3)
    client = rig.connect("a")
    client.subscribe("#")
    payloads = ["1", "warm", "2", "cold"]
    client.send(*(packets.publish("plant/1", one, 1, at, retain=True) for at, one in enumerate(payloads, 1)))
    assert client.payloads() == rig.values("readings") == [b"1", b"2"]
    assert [(packet.kind, packet.packet_id) for packet in client.take()] == [(PUBACK, at) for at in (1, 2, 3, 4)]
    assert (rig.values(), rig.values(REFUSED)) == ([], [b"warm", b"cold"])
    assert rig.cluster.topics[REFUSED].settings["retention"] == "30d"
    assert b"schema of topic 'readings': the value is not JSON" in rig.records(REFUSED)[0][2]["zbroker.error"]
    assert rig.counts("dropped_messages_total") == {"schema": 2}
    client.subscribe("plant/1")
    assert client.payloads() == [b"2"]


def test_a_misfit_that_cannot_be_kept_is_not_acknowledged_and_disturbs_nobody_else(new_rig):
    rig = new_rig(routes=ROUTES)
    rig.cluster.alter_topic("readings", schema=NUMBERS)
    rig.cluster.create_topic(REFUSED, cleanup="compact")
    faulty, other = rig.connect("faulty"), rig.connect("other")
    faulty.send(packets.publish("plant/1", "warm"))
    assert [packet.kind for packet in faulty.take()] == [packets.DISCONNECT]
    assert f"{REFUSED} cannot keep it" in rig.log
    other.publish("plant/2", "2")
    assert (rig.values(), rig.values("readings")) == ([], [b"2"])


@pytest.mark.parametrize("seconds", [0, 11], ids=["before a checkpoint", "after a checkpoint"])
def test_the_first_refused_will_outlasts_a_fail_over(new_rig, seconds):
    rig = new_rig(routes=ROUTES)
    rig.cluster.alter_topic("readings", schema=NUMBERS)
    watcher = rig.connect("watcher", persistent=True)
    watcher.subscribe("plant/#")
    watcher.disconnect()
    rig.connect("oven", will=Will("plant/oven", "offline")).drop()
    rig.run(0.2 + seconds)
    rig.restart()
    assert rig.connect("watcher", persistent=True).payloads() == [b"offline"]
    rig.connect("a").publish("plant/1", "warm")
    assert (rig.values(), rig.values(REFUSED)) == ([], [b"offline", b"warm"])


def test_a_late_attempt_of_a_refused_batch_cannot_pass_for_the_next_batch(new_rig, monkeypatch):
    rig = new_rig(routes=ROUTES)
    rig.cluster.alter_topic("readings", schema=NUMBERS)
    client = rig.connect("a")
    attempts = []

    def time_out_once(message, batch):
        monkeypatch.undo()
        attempts.append((message, batch))
        raise RequestTimedOut("no answer", outcome_unknown=True)

    monkeypatch.setattr(rig.cluster, "_produce", time_out_once)
    client.send(packets.publish("plant/1", "misfit"))
    rig.run(0.2)
    client.expect(PUBACK)
    rig.cluster.topics["readings"].json_schema = None
    rig.cluster._produce(*attempts[0])
    client.publish("plant/1", "1")
    assert rig.values("readings") == [b"1"]


def test_a_will_that_does_not_fit_is_still_delivered_and_retained(new_rig):
    rig = new_rig(routes=ROUTES)
    rig.cluster.alter_topic("readings", schema=NUMBERS)
    watcher = rig.connect("watcher", persistent=True)
    watcher.subscribe("plant/#")
    watcher.disconnect()
    rig.connect("oven", will=Will("plant/oven", "offline", retain=True)).drop()
    rig.produce("plant/oven", b"forged", {"mqtt.will": b"1"})
    (will,) = rig.connect("watcher", persistent=True).messages()
    assert (will.payload, will.properties) == (b"offline", {})
    rig.connect("oven").publish("plant/oven", "1", retain=True)
    rig.restart()
    newcomer = rig.connect("newcomer")
    newcomer.subscribe("#")
    assert newcomer.payloads() == [b"1"]


def test_a_lowered_max_batch_splits_batches_and_refuses_only_what_is_too_large(rig):
    small, large = rig.connect("small"), rig.connect("large")
    rig.cluster.topics["mqtt"].settings["max_batch"] = "2KiB"  # and the server has not heard of it
    large.socket.write(packets.publish("large", "x" * 3000))
    small.send(*(packets.publish("small", "x" * 900, 1, number) for number in range(1, 6)))
    assert [packet.packet_id for packet in small.take()] == [1, 2, 3, 4, 5]
    assert [(packet.kind, packet.reason) for packet in large.take()] == [(packets.DISCONNECT, 0x95)]
    assert [key for key, _, _ in rig.records()] == [b"small"] * 5
