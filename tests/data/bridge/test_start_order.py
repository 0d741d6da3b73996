"""Bridges that start before their cluster, or that are stopped without it."""

from __future__ import annotations

import time

import pytest
import zmq
from support.bridges import Mosquitto, fill, numbers, stored, tcp, values
from support.patience import PATIENCE

from zbroker.data.bridge import early_buffer
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.mqtt import source as mqtt_source
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.testing.nodes import running_node, wait_for

NO_NODE = "no server answered"
LISTENS = "keeps the messages until a node answers"


@pytest.fixture(scope="module")
def own_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture
def node(own_node):
    yield own_node
    own_node.thaw()


@pytest.fixture
def servers(node):
    return node.servers


def subscribed_feed(program, address):
    feed = program(zmq.XPUB, bind=address, sndhwm=0)
    assert feed.recv() == b"\1"
    return feed


def test_sub_keeps_messages_and_their_times_until_a_node_answers(node, admin, name, bridge, program):
    admin.create_topic(name, cleanup="compact")
    node.freeze()
    source = bridge(f"sub:{(address := tcp())}", f"topic:{name}", "--timeout", "1")
    feed = subscribed_feed(program, address)
    feed.send(b"no key")
    for number in numbers(0, 3000):
        feed.send_multipart([number, number])
    source.wait_to_say(NO_NODE)
    thawed_ms = time.time() * 1000
    node.thaw()
    feed.send_multipart([b"later", b"later"])
    wait_for(lambda: b"later" in values(node.servers, name), PATIENCE)
    records = stored(node.servers, name)
    assert [record.value for record in records] == [*numbers(0, 3000), b"later"]
    assert records[0].timestamp < thawed_ms
    assert source.stop() == 0
    assert source.said.endswith("3001 messages, 0 dropped\n")
    assert values(node.servers, f"_mqtt.refused.{name}") == [b"no key"]


def test_sub_that_has_waited_for_the_cluster_waits_for_its_topic(node, admin, name, bridge, program):
    node.freeze()
    source = bridge(f"sub:{(address := tcp())}", f"topic:{name}", "--timeout", "1")
    subscribed_feed(program, address).send(b"early")
    source.wait_to_say(NO_NODE)
    node.thaw()
    source.wait_to_say("there is no topic")
    admin.create_topic(name)
    wait_for(lambda: values(node.servers, name) == [b"early"], PATIENCE)
    assert source.stop() == 0


@pytest.mark.parametrize("was_ready", [False, True])
def test_sub_counts_what_it_could_not_store(was_ready, node, topic, bridge, program):
    address = tcp()
    if not was_ready:
        node.freeze()
    source = bridge(f"sub:{address}", f"topic:{topic}", "--timeout", "1", "--hwm", "1")
    feed = subscribed_feed(program, address)
    if was_ready:
        source.ready()
        node.freeze()
    for _ in range(70):
        feed.send(bytes(1 << 20))
    source.wait_to_say("the publisher may be dropping messages")
    assert source.stop() == 1
    dropped = int(source.said.split()[-2])
    assert 60 <= dropped <= 65, "the buffer holds 64 MiB, and --hwm further messages"


@pytest.mark.parametrize("has_session", [False, True])
def test_mqtt_stores_each_early_message_once(has_session, node, topic, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        command = (f"{broker.url}/plant/#", f"topic:{topic}", "--timeout", "2")
        broker.publish("plant/state", [b"retained"], retain=True)
        if has_session:
            first = bridge(*command)
            wait_for(lambda: values(node.servers, topic), PATIENCE)
            assert first.stop() == 0
        broker.stop()
        node.freeze()
        source = bridge(*command).wait_to_say("cannot be reached").wait_to_say(NO_NODE)
        broker.start()
        source.wait_to_say(LISTENS)
        broker.publish("plant/unkept", numbers(0, 50), qos=0)
        broker.publish("plant/kept", numbers(50, 1200))
        node.thaw()
        wait_for(lambda: {b"49", b"1199"} <= set(values(node.servers, topic)), PATIENCE)
        broker.publish("plant/kept", [b"later"])
        wait_for(lambda: b"later" in values(node.servers, topic), PATIENCE)
        assert source.stop() == 0
    assert sorted(values(node.servers, topic)) == sorted([b"retained", *numbers(0, 1200), b"later"])
    assert "session" not in source.said


def test_mqtt_stores_the_early_messages_that_its_session_had_no_room_for(node, topic, bridge, tmp_path):
    sent = [b"on", b"off"] * 15
    with Mosquitto(tmp_path, "allow_anonymous true", "max_queued_messages 10") as broker:
        command = (f"{broker.url}/plant/#", f"topic:{topic}")
        assert bridge(*command).ready().stop() == 0
        node.freeze()
        source = bridge(*command).wait_to_say(LISTENS)
        broker.publish("plant/valve", sent)
        node.thaw()
        source.wait_to_say("has dropped 20 messages from the bridge's session")
        assert source.stop() == 0
    assert values(node.servers, topic) == sent


@pytest.mark.parametrize("was_ready", [False, True])
def test_mqtt_counts_what_the_broker_will_not_send_again(was_ready, node, topic, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        if not was_ready:
            node.freeze()
        source = bridge(f"{broker.url}/plant/#", f"topic:{topic}", "--timeout", "2")
        source.wait_to_say("bridge ready" if was_ready else LISTENS)
        node.freeze()
        witness = broker.subscribe("plant/#")
        broker.publish("plant/unkept", numbers(0, 5), qos=0)
        wait_for(lambda: len(witness) == 5, PATIENCE)
        if was_ready:
            broker.publish("plant/kept", numbers(5, 8))
        else:
            source.wait_to_say(NO_NODE)
        assert source.stop() == 1
    assert source.said.endswith("0 messages, 5 dropped\n")


def test_messages_that_wait_for_the_cluster_outlast_a_power_cut(node, topic, bridge, tmp_path):
    with Mosquitto(tmp_path, "allow_anonymous true", "autosave_on_changes true", "autosave_interval 1") as broker:
        command = (f"{broker.url}/plant/#", f"topic:{topic}")
        source = bridge(*command).ready()
        node.freeze()
        broker.publish("plant/oven", [b"first reading", b"last reading"])
        saved = tmp_path / "mosquitto.db"
        wait_for(lambda: saved.exists() and b"last reading" in saved.read_bytes(), PATIENCE)
        source.kill()
        broker.kill()
        node.thaw()
        broker.start()
        bridge(*command)
        wait_for(lambda: set(values(node.servers, topic)) == {b"first reading", b"last reading"}, PATIENCE)


def test_sinks_start_before_their_node(node, topic, bridge, program, tmp_path):
    fill(node.servers, topic, [b"1"])
    node.freeze()
    options = ("--from", "earliest", "--until-end", "--timeout", "1")
    with Mosquitto(tmp_path) as broker:
        got = broker.subscribe("out")
        sinks = [
            bridge(f"topic:{topic}", f"{broker.url}/out", *options),
            bridge(f"topic:{topic}", f"push:{(address := tcp())}", *options),
            bridge(f"topic:{topic}", "topic:copy.{topic}", "--group", topic, *options),
        ]
        for sink in sinks:
            sink.wait_to_say(NO_NODE)
        node.thaw()
        assert program(zmq.PULL, bind=address).recv() == b"1"
        assert [sink.wait() for sink in sinks] == [0, 0, 0]
        wait_for(lambda: got == [("out", b"1")], PATIENCE)
    assert values(node.servers, f"copy.{topic}") == [b"1"]


@pytest.mark.parametrize(("had_session", "dropped"), [(False, 5), (True, 2)])
def test_mqtt_counts_what_finds_the_early_buffer_full(had_session, dropped, tmp_path, monkeypatch):
    monkeypatch.setattr(early_buffer, "BUFFER_BYTES", 1)
    monkeypatch.setattr(mqtt_source, "STAND_IN_AFTER_S", 0)
    warnings = []
    with Mosquitto(tmp_path) as broker:
        job = BridgeRun(BridgeSettings(End("mqtt", f"{broker.url}/#"), End("topic", "unused")), print, warnings.append)
        stand_in = mqtt_source.StandIn(job, "#")
        assert stand_in.listen()
        broker.publish("kept", numbers(0, 4))
        broker.publish("unkept", numbers(4, 6), qos=0)
        wait_for(lambda: stand_in.listen() and job.dropped == 2, PATIENCE)
        stand_in.finish(had_session=had_session)
    assert job.dropped == dropped
    assert [message.value for message in stand_in.buffer.messages] == ([] if had_session else [b"0"])
    assert "the bridge's buffer is full, and no node has answered yet" in warnings[0]
    assert any("dropped 3 messages that found the buffer full" in line for line in warnings) != had_session
