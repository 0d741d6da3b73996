"""Standbys, the claim and the fence, and what a successor makes of changed topics and routes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import DISCONNECT, PUBLISH, PUBREC, PUBREL, Will
from msgspec.structs import asdict

from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.gate.nodes import NodeAddresses
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.markers import is_blank
from zbroker.protocol.messages import ProduceIf

RETAIN = {"mqtt.retain": b"1"}


def retained(rig, node="n1"):
    client = rig.connect(node=node)
    client.subscribe("#")
    return {message.topic: message.payload for message in client.messages()}


def away(rig, topic_filter="#"):
    client = rig.connect("s", persistent=True)
    client.subscribe(topic_filter)
    client.disconnect()


def claim_of(rig):
    return snapshot.decode(rig.cluster.table()[b"server"], snapshot.Claim)


def test_a_standby_relays_with_the_clients_address_and_takes_over(new_rig):
    rig = new_rig(3)
    client = rig.connect("s", node="n3", persistent=True)
    client.subscribe("a")
    rig.connect("bad", node="n2", host="10.0.1.77").send(b"\0\0")
    assert "'bad' of user anonymous at 10.0.1.77" in rig.log
    assert rig.counts("relayed_connections", "n3") == {"": 1}
    rig.connect("p").publish("a", "kept", retain=True)
    assert client.payloads() == [b"kept"]
    rig.run(1.1)
    rig.servers["n1"].kill()
    rig.run()
    assert client.is_closed
    client = rig.connect("s", node="n3", persistent=True)  # it is held until a successor is active
    assert (client.connack.is_present, client.payloads(), retained(rig, "n2")) == (True, [], {"a": b"kept"})
    assert claim_of(rig).generation == 2


@pytest.mark.parametrize(
    ("own", "destination", "source"),
    [
        (("fd00::1", "10.0.0.1"), "10.0.0.2", "10.0.0.1"),
        (("127.0.0.2",), "127.0.0.3", "127.0.0.2"),
        (("127.0.1.1",), "10.0.0.2", ""),
    ],
)
def test_a_standby_connects_from_an_address_of_its_node_that_reaches_the_active_server(own, destination, source):
    nodes = NodeAddresses(SimpleNamespace(resolve=lambda _name, on_resolved: on_resolved(own)))
    nodes.update({"hall": "hall.lan"})
    assert nodes.source_for("hall", destination) == source


def test_a_standby_stops_reading_while_its_client_does(new_rig):
    rig = new_rig(2, unsent_bytes=20_000)
    client = rig.connect("s", node="n2")
    client.subscribe("a")
    client.socket.set_reading(False)
    rig.cluster.produce("mqtt", [(b"a", b"x" * 1000, ())] * 800)
    rig.run()
    assert len(client.socket._incoming) < 200_000
    client.socket.set_reading(True)
    assert len(client.messages()) == 800


def test_a_stopping_server_acknowledges_saves_and_hands_over_at_once(new_rig):
    rig = new_rig(2)
    client = rig.connect("a")
    client.socket.write(packets.publish("a", "x", retain=True))
    rig.run(0.0003)
    rig.servers["n1"].server.stop()
    rig.run(1)
    assert [(one.kind, one.reason) for one in client.take()] == [(packets.PUBACK, 0), (DISCONNECT, 0x8B)]
    assert b"retained/a" in rig.cluster.table()
    assert rig.servers["n2"].is_active


def test_a_frozen_server_is_fenced_and_ends(new_rig):
    rig = new_rig(2, routes={"b": "other"})
    client = rig.connect("a")
    rig.cluster.cut_off.add("n1")
    client.send(packets.publish("a", "late"), packets.publish("b", "late", 1, 2))
    rig.run_until(lambda: rig.servers["n2"].is_active)
    rig.cluster.release()
    rig.run()
    assert (client.take(), client.is_closed, rig.servers["n1"].is_alive) == ([], True, False)
    for topic in ("mqtt", "other"):
        headers = [batch.header for batch in rig.cluster.logs[topic][0].batches]
        assert [(header.producer_epoch, is_blank(header)) for header in headers] == [(1, True), (2, True)]


def test_a_server_that_is_cut_off_lets_its_clients_go(rig):
    client = rig.connect("a", will=Will("w"))
    rig.cluster.cut_off.add("n1")
    rig.run(8)
    assert not client.is_closed
    rig.run(3)
    assert client.is_closed
    assert "has not reached the cluster for 10 s" in rig.log


def test_of_two_claims_of_one_generation_only_the_first_counts(rig):
    former = claim_of(rig)
    rig.servers["n1"].kill()
    rig.cluster.held.add("_mqtt")
    rig.cluster.requests.clear()
    process = rig.start(wait=False)
    rig.run_until(lambda: any(isinstance(request, ProduceIf) for request in rig.cluster.requests))
    rival = snapshot.encode({**asdict(former), "generation": 2, "token": "of a rival"})
    batch = encode_batch(
        [(0, b"server", rival, ())], base_timestamp=1, max_timestamp=1, producer_id=former.producer_id,
        producer_epoch=2, base_sequence=0,
    )  # fmt: skip
    rig.cluster.logs["_mqtt"][0].append(batch)
    rig.cluster.release()
    rig.run()
    assert not process.is_alive
    assert "another server has taken over at the same time" in rig.log


def test_a_leader_may_forget_the_servers_producer(rig):
    client = rig.connect("a")
    client.publish("a", "1")
    rig.cluster.logs["mqtt"][0].forget_producers()
    client.publish("a", "2")
    assert [batch.header.producer_epoch for batch in rig.cluster.logs["mqtt"][0].batches] == [1, 1, 1]


def test_a_generation_that_an_old_table_brings_back_acknowledges_nothing_falsely(rig):
    table_end = rig.cluster.logs["_mqtt"][0].end
    rig.restart()
    rig.connect("a").publish("a", "first")
    rig.servers["n1"].kill()
    rig.cluster.logs["_mqtt"][0].truncate(table_end)
    process = rig.start()
    client = rig.connect("a")
    client.send(packets.publish("a", "second"))
    assert (client.take(), process.is_alive) == ([], False)
    rig.start()
    rig.connect("a").publish("a", "second")
    assert rig.values() == [b"first", b"second"]


@pytest.mark.parametrize(
    ("change", "problem", "command"),
    [
        (lambda cluster: cluster.delete_topic("mqtt"), "the topic mqtt does not exist", "zbroker mqtt init"),
        (lambda cluster: cluster.delete_topic("_mqtt"), "the topic _mqtt does not exist", "zbroker mqtt init"),
        (lambda cluster: cluster.delete_topic("other"), "other does not exist", "zbroker topic create other"),
        (lambda cluster: cluster.alter_topic("other", cleanup="compact"), "other is compacted", ""),
        (lambda cluster: cluster.alter_topic("mqtt", schema="{}"), "has a schema", "zbroker schema remove mqtt"),
        (lambda cluster: cluster.add_partitions("other", 63), "have 65 partitions, and may have 64", ""),
        (lambda cluster: cluster.add_partitions("_mqtt", 1), "no table", "zbroker topic delete _mqtt"),
    ],
)
def test_a_server_with_unfit_topics_refuses_clients_and_says_what_helps(new_rig, change, problem, command):
    rig = new_rig(routes={"b": "other"})
    client = rig.connect("a")
    change(rig.cluster)
    rig.run_until(lambda: client.is_closed)
    rig.run_until(lambda: not rig.servers["n1"].is_alive)
    rig.start(wait=False)
    refused = rig.open()
    refused.send(packets.connect("a"))
    rig.run_until(lambda: refused.is_closed, 1)
    assert refused.take() == []
    report = rig.servers["n1"].server.report()
    assert (report.is_serving, problem in report.problem, report.command) == (False, True, command)
    assert command in rig.log


def test_a_newly_routed_topic_begins_at_its_end_and_is_saved_before_the_first_client(rig):
    away(rig)
    rig.cluster.create_topic("readings")
    rig.produce("plant/1", b"history", RETAIN, topic="readings")
    rig.routes["plant/#"] = "readings"
    rig.restart()
    rig.connect("p").publish("plant/2", "first", retain=True)
    rig.restart()
    assert rig.connect("s", persistent=True).payloads() == [b"first"]
    assert retained(rig) == {"plant/2": b"first"}


def test_an_added_partition_begins_at_0(rig):
    away(rig)
    rig.produce("a", b"old", RETAIN)
    rig.cluster.add_partitions("mqtt", 1)
    rig.produce("a", b"moved", RETAIN, partition=1)
    rig.run_until(lambda: not rig.servers["n1"].is_alive)
    rig.start()
    assert rig.connect("s", persistent=True).payloads() == [b"old", b"moved"]
    rig.restart()
    assert retained(rig) == {"a": b"moved"}


@pytest.mark.slow
def test_earlier_records_keep_their_routes(new_rig):
    rig = new_rig(routes={"plant/#": "old"}, backlog=1)
    away(rig)
    client = rig.connect("p")
    for value in "123":
        client.publish("plant/1", value, retain=True)
    rig.cluster.create_topic("new")
    rig.produce("plant/1", b"never routed here", RETAIN)
    rig.routes = {}
    rig.restart()
    rig.produce("plant/1", b"no longer routed here", RETAIN, topic="old")
    rig.connect("p").publish("plant/1", "4", retain=True)
    rig.routes = {"plant/#": "new"}
    rig.restart()
    rig.restart()
    client = rig.connect("s", persistent=True)
    assert sorted(client.payloads()) == [b"1", b"2", b"3", b"4"]
    assert retained(rig) == {"plant/1": b"4"}
    rig.restart(in_order=True)
    rig.restart(in_order=True)
    positions = snapshot.decode(rig.cluster.table()[b"positions"], snapshot.Positions)
    assert (positions.eras, sorted(positions.positions)) == ((), ["mqtt/0", "new/0"])


def test_a_retained_message_costs_no_second_commit_and_outlives_retention(rig):
    before = rig.cluster.logs["_mqtt"][0].end
    client = rig.connect("p")
    for topic, value in (("a", "1"), ("b", "1"), ("b", "")):
        client.publish(topic, value, retain=True)
    assert rig.cluster.logs["_mqtt"][0].end == before
    rig.restart()
    assert retained(rig) == {"a": b"1"}
    rig.run(10)
    assert [record.key for record in rig.cluster.records("_mqtt")][-2:] == [b"retained/a", b"positions"]
    log = rig.cluster.logs["mqtt"][0]
    log.start = log.end
    rig.restart()
    assert retained(rig) == {"a": b"1"}


def test_retained_messages_in_flight_and_still_due_survive(rig):
    for topic in "abc":
        rig.produce(topic, b"old", RETAIN)
    options = {"persistent": True, "properties": {packets.RECEIVE_MAXIMUM: 1}}
    client = rig.connect("s", **options)
    client.subscribe("#")
    first = client.expect(PUBLISH)
    rig.run(10)
    log = rig.cluster.logs["mqtt"][0]
    log.start = log.end
    rig.restart()
    found = rig.connect("s", **options).messages()
    assert [(one.topic, one.retain, one.dup) for one in found] == [(topic, True, topic == "a") for topic in "abc"]
    assert found[0].packet_id == first.packet_id


@pytest.mark.parametrize("situation", ["plain", "misfit", "open transaction"])
def test_a_message_with_qos_2_is_remembered_by_its_record(new_rig, situation):
    rig = new_rig(routes={"a": "readings"})
    log = rig.cluster.logs["readings"][0]
    if situation == "misfit":
        rig.cluster.alter_topic("readings", schema='{"type": "number"}')
    if situation == "open transaction":
        log.stable = log.end
        rig.produce("x", b"x", topic="readings")
        rig.run(1)
    client = rig.connect("p", persistent=True)
    client.send(packets.publish("a", "released", 2, 1))
    client.send(packets.ack(PUBREL, 1))
    rig.cluster.held.add("_mqtt")
    client.send(packets.publish("a", "unreleased", 2, 2))
    assert [one.packet_id for one in client.take() if one.kind == PUBREC] == [1, 2]
    rig.servers["n1"].kill()
    rig.cluster.held.clear()
    rig.start()
    client = rig.connect("p", persistent=True)
    client.send(packets.publish("a", "unreleased", 2, 2, dup=True), packets.publish("a", "new", 2, 1))
    topic = "_mqtt.refused.readings" if situation == "misfit" else "readings"
    stored = [value for value in rig.values(topic) if value != b"x"]
    assert stored == [b"released", b"unreleased", b"new"]


def test_a_copied_record_marks_nothing_as_received(rig):
    client = rig.connect("p", persistent=True)
    client.publish("a", "first", 2)
    rig.produce(*rig.records()[0])
    rig.restart()
    rig.connect("p", persistent=True).publish("a", "second", 2)
    assert rig.values() == [b"first", b"first", b"second"]


@pytest.mark.parametrize("event", ["restore", "old disk image"])
def test_after_a_restore_or_a_divergence_sessions_go_on_and_received_ids_are_forgotten(rig, event):
    away(rig)
    rig.produce("a", b"kept")
    end = rig.cluster.logs["mqtt"][0].end
    rig.connect("p", persistent=True).send(packets.publish("a", "doubtful", 2, 1))
    former = claim_of(rig)
    rig.servers["n1"].server.stop()
    rig.run(1)
    if event == "restore":
        rig.cluster.restore()
    else:
        rig.cluster.logs["mqtt"][0].truncate(end)
    rig.produce("a", b"while away")
    rig.start()
    rig.connect("p", persistent=True).publish("a", "new", 2)
    middle = [b"doubtful"] if event == "restore" else []
    assert rig.connect("s", persistent=True).payloads() == [b"kept", *middle, b"while away", b"new"]
    assert (claim_of(rig).producer_id != former.producer_id) == (event == "restore")
    assert ("mqtt/0 has lost records" in rig.log) == (event != "restore")


@pytest.mark.parametrize("event", ["created again", "restored from an older backup"])
def test_no_old_offset_hides_the_records_of_another_topic_of_the_same_name(rig, event):
    away(rig)
    end = rig.cluster.logs["mqtt"][0].end
    rig.produce("a", b"lost")
    rig.produce("a", b"lost")
    rig.servers["n1"].server.stop()
    rig.run(1)
    if event == "created again":
        rig.cluster.create_topic("mqtt")
    else:
        rig.cluster.logs["mqtt"][0].truncate(end)
        rig.cluster.restore()
    values = [b"%d" % number for number in range(6)]
    for value in values:
        rig.produce("a", value, timestamp=1)
    rig.start()
    rig.restart()
    assert rig.connect("s", persistent=True).payloads() == values
    assert event.split()[0] in rig.log


def test_only_a_node_may_name_a_clients_address(rig):
    for line in (b"PROXY TCP4 10.0.1.9 10.0.0.1+0 5 1883\r\n", b"STANDBY 1883\r\n"):
        client = rig.open()
        client.send(line + packets.connect("a"))
        assert (client.take(), client.is_closed) == ([], True)
    assert "that of no node" in rig.log


def test_a_standby_connects_only_to_a_node_of_the_metadata(new_rig):
    rig = new_rig(2)
    forged = snapshot.encode({**asdict(claim_of(rig)), "node": rig.servers["n1"].host})
    rig.cluster.produce("_mqtt", [(b"server", forged, ())])
    rig.run(1)
    assert "does not answer" in rig.servers["n2"].server.report().problem


@pytest.mark.parametrize("outage", ["no cluster", "restore"])
def test_an_outage_closes_without_the_connack_after_which_some_clients_give_up(rig, outage):
    rig.servers["n1"].kill()
    if outage == "restore":
        rig.cluster.topics["_mqtt"].restoring = True
    else:
        rig.cluster.cut_off.add("n1")
    rig.start(wait=False)
    client = rig.open()
    client.send(packets.connect("a"))
    rig.run_until(lambda: client.is_closed, 6)
    assert client.take() == []


def test_a_checkpoint_does_not_pass_a_record_with_qos_2_whose_commit_the_server_has_not_heard_of(rig, monkeypatch):
    client = rig.connect("p", persistent=True)
    submit = rig.cluster.submit

    def lose_the_reply(node, message, body, on_reply):
        submit(node, message, body, (lambda *_: None) if body and message.topic == "mqtt" else on_reply)

    with monkeypatch.context() as patch:
        patch.setattr(rig.cluster, "submit", lose_the_reply)
        client.send(packets.publish("a", "once", 2))
        rig.run(11)
    rig.restart()
    client = rig.connect("p", persistent=True)
    client.send(packets.publish("a", "once", 2, dup=True))
    assert (client.expect(PUBREC).reason, rig.values()) == (0, [b"once"])


def test_a_forged_will_in_a_routed_topic_reaches_no_other_route(new_rig):
    rig = new_rig(routes={"plant/#": "readings", "valves/#": "commands"})
    valve = rig.connect()
    valve.subscribe("valves/#")
    claim = claim_of(rig)
    forged = encode_batch(
        [(0, b"valves/7", b"open", (("mqtt.will", b"1"),))], base_timestamp=1, max_timestamp=1,
        producer_id=claim.producer_id, producer_epoch=claim.generation, base_sequence=1,
    )  # fmt: skip
    rig.cluster.logs["readings"][0].append(forged)
    assert valve.messages() == []
