"""Transfers that take several times a bridge's timeout, and links on which nothing moves."""

from __future__ import annotations

import sys

import pytest
import zmq
from support.bridges import Mosquitto, count, fill, numbers, tcp, values, wait_for_position
from support.patience import PATIENCE
from support.slow_link import SlowLink

from zbroker import Admin
from zbroker.data.bridge.endpoint import Away, BridgeRun
from zbroker.data.bridge.mqtt import connection as mqtt_connection
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.testing.nodes import free_ports, running_node, wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a connection has carried")

RATE = 100_000
PICTURE = bytes(400_000)
SHORT = ("--timeout", "2")


@pytest.fixture(scope="module")
def distant(tmp_path_factory):
    """The address of a node behind a slow link."""
    port = free_ports(5)
    near_port = free_ports(2)
    addresses = {"address": f"127.0.0.1:{port}", "advertised": f"127.0.0.1:{near_port}"}
    cluster = {"name": "test", "nodes": {"node1": addresses}}
    with SlowLink(port, RATE, near_port), running_node(tmp_path_factory.mktemp("node"), port=port, cluster=cluster):
        yield addresses["advertised"]


def test_an_mqtt_backlog_is_stored_once(servers, admin, topic, bridge, tmp_path):
    backlog = [number.ljust(2000) for number in numbers(0, 200)]
    with Mosquitto(tmp_path) as broker, SlowLink(broker.port, RATE) as link:
        command = (f"mqtt://127.0.0.1:{link.port}/plant/#", f"topic:{topic}")
        assert bridge(*command).ready().stop() == 0
        broker.publish("plant/oven", backlog)
        source = bridge(*command, *SHORT)
        wait_for(lambda: count(admin, topic) >= len(backlog), PATIENCE)
        assert source.stop() == 0
    assert values(servers, topic) == backlog


def test_a_ping_may_wait_behind_a_large_message(servers, topic, run, tmp_path, monkeypatch):
    monkeypatch.setattr(mqtt_connection, "PING_INTERVAL_S", 0.5)
    fill(servers, topic, [PICTURE, b"next"])
    with Mosquitto(tmp_path) as broker, SlowLink(broker.port, RATE) as link:
        url = f"mqtt://127.0.0.1:{link.port}/pictures"
        status, said = run(f"topic:{topic}", url, "--from", "earliest", "--until-end", *SHORT)
    assert (status, link.connections, "warning" in said) == (0, 1, False), said


def test_a_copy_over_a_slow_link_is_not_reported_as_stuck(topic, run, servers, distant):
    fill(servers, topic, [PICTURE])
    status, said = run(f"topic:{topic}", f"topic:{topic}", "--group", topic, "--to-servers", distant, "--until-end")
    assert (status, "warning" in said) == (0, False), said


def test_a_stopping_source_waits_for_as_long_as_its_batch_moves(name, bridge, program, distant):
    with Admin(distant, PATIENCE) as admin:
        admin.create_topics([name, f"_mqtt.refused.{name}"])  # with the same limit, so that it takes no second upload
    source = bridge(f"pull:{(address := tcp())}", f"topic:{name}", "--bind", "--servers", distant, *SHORT).ready()
    sender = program(zmq.PUSH, connect=address)
    sender.send(b"first")
    wait_for(lambda: values(distant, name), PATIENCE)
    sender.send(PICTURE)
    sender.send(bytes(5 << 20))  # its refusal shows that the picture has arrived
    source.wait_to_say("dropped a message").stop()
    assert source.said.endswith("2 messages, 1 dropped\n")


def test_a_broker_behind_a_dead_link_is_given_up(monkeypatch, tmp_path):
    monkeypatch.setattr(mqtt_connection, "PING_INTERVAL_S", 0.1)
    with Mosquitto(tmp_path) as broker, SlowLink(broker.port, RATE) as link:
        end = End("mqtt", f"mqtt://127.0.0.1:{link.port}/#")
        job = BridgeRun(BridgeSettings(end, End("topic", "unused"), timeout=2), print, print)
        connection = mqtt_connection.Connection(job, end)
        wait_for(lambda: connection.turn(0.05), PATIENCE, "the answer to a ping")
        link.flowing.clear()
        with pytest.raises(Away, match="does not answer"):
            wait_for(lambda: connection.turn(0.05) is None, PATIENCE)


def test_req_sends_a_large_message_once(servers, topic, bridge, program):
    fill(servers, topic, [PICTURE])
    worker = program(zmq.REP, bind=f"tcp://127.0.0.1:{(port := free_ports(1))}")
    with SlowLink(port, RATE) as link:
        address = f"tcp://127.0.0.1:{link.port}"
        sink = bridge(f"topic:{topic}", f"req:{address}", "--from", "earliest", "--until-end", *SHORT)
        assert worker.recv() == PICTURE
        worker.send(b"done")
        assert (sink.wait(), link.connections) == (0, 1)


def test_push_drains_its_queue_for_as_long_as_it_moves(servers, admin, topic, bridge, program):
    fill(servers, topic, [bytes(1 << 20)] * 12)  # more than the system's buffers hold
    reader = program(zmq.PULL, bind=f"tcp://127.0.0.1:{(port := free_ports(1))}")
    with SlowLink(port, 2_000_000) as link:
        address = f"tcp://127.0.0.1:{link.port}"
        sink = bridge(f"topic:{topic}", f"push:{address}", "--from", "earliest", "--group", topic, *SHORT)
        wait_for_position(admin, topic, 12)
        assert sink.stop() == 0
        assert [len(reader.recv()) for _ in range(12)] == [1 << 20] * 12


def test_a_stopping_sink_waits_for_as_long_as_the_broker_acknowledges(servers, topic, bridge, tmp_path):
    fill(servers, topic, [bytes(RATE // 5)] * 20)  # as many as Mosquitto takes at once
    with Mosquitto(tmp_path) as broker, SlowLink(broker.port, RATE) as link:
        got = broker.subscribe("pictures")
        sink = bridge(f"topic:{topic}", f"mqtt://127.0.0.1:{link.port}/pictures", "--from", "earliest", *SHORT)
        wait_for(lambda: got, PATIENCE)
        assert sink.stop() == 0
    assert sink.said.endswith("20 messages, 0 dropped\n")
