"""What a node makes of its MQTT server's reports: log lines, metrics and the finding."""

from __future__ import annotations

import contextlib
import http.client
import socket
from types import SimpleNamespace

import pytest
from support.mqtt_devices import connected
from support.patience import PATIENCE

from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.errors import AddressInUse
from zbroker.node import config, gateway_process, mqtt_process
from zbroker.node.gateways import Gateways
from zbroker.shared.mqtt.report import Report, decode_report, encode_report
from zbroker.testing.nodes import free_ports, running_node, wait_for

NODE = "node: hall\ndata: data\ncluster: {name: lab, nodes: {hall: 127.0.0.1:5550}}\n"
SERVING = Report(is_serving=True, is_active=True, counts={"dropped_messages_total": {"forbidden": 2}})
NO_TOPIC = Report(problem="the topic mqtt does not exist", command="zbroker mqtt init")


class Node:
    """A node's gateways in simulated time, with a stand-in for the child process."""

    def __init__(self, monkeypatch):
        self.child = SimpleNamespace(title="MQTT server", latest=None, problem="", certificate_problem="")
        self.now = 0.0
        monkeypatch.setattr(mqtt_process, "GatewayProcess", lambda *_, **__: self.child)
        monkeypatch.setattr(mqtt_process, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.events = []
        self.facts = NodeFacts(node="hall")
        settings = config.loads(f"{NODE}mqtt: 127.0.0.1:1883")
        self.gateways = Gateways(settings, [], lambda event, **_: self.events.append(event))

    def run(self, seconds, report, step=0.5):
        """Returns the findings after a time in which the child reports one thing."""
        self.child.latest = report and decode_report(b".." + encode_report(report))
        for _ in range(int(seconds / step)):
            self.now += step
            self.gateways.on_tick(self.facts)
        return [(found.code, found.sentence, found.command) for found in run_checks(NODE_CHECKS, self.facts)]


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def test_a_refusal_is_a_finding_from_its_thirtieth_second_until_the_server_serves(node):
    assert node.run(29, NO_TOPIC) == []
    found = node.run(1, NO_TOPIC)
    assert [code for code, *_ in found] == ["mqtt_not_serving"]
    assert node.run(1, None) == found
    assert node.run(0.5, SERVING) == []


def test_the_finding_of_a_refusal_names_the_cause_and_the_command(node):
    finding = ("mqtt_not_serving", "hall accepts no MQTT clients: the topic mqtt does not exist", "zbroker mqtt init")
    assert node.run(30, NO_TOPIC) == [finding]


def test_an_empty_cluster_is_not_advised_to_spoil_its_restore(node):
    node.facts.is_unused = True
    ((_, sentence, _),) = node.run(30, NO_TOPIC)
    assert "run `zbroker restore DIR` first, and create no topic" in sentence


def test_fail_overs_do_not_add_up(node):
    for _ in range(3):
        assert node.run(1, SERVING) + node.run(20, None) == []
    assert node.events == ["mqtt_serving", "mqtt_paused"] * 3


def test_neither_an_installation_nor_a_paused_machine_counts(node):
    node.facts.waiting_for = "a controller"
    assert [code for code, *_ in node.run(600, Report())] == ["waiting"]
    node.facts.waiting_for = ""
    assert node.run(10, NO_TOPIC) == []
    assert node.run(3600, None, step=3600) == []


def test_a_server_that_cannot_run_is_one_finding(node):
    node.child.problem = "ended with status 1"
    assert [code for code, *_ in node.run(5, None)] == ["gateway_failing"]
    ((code, sentence, _),) = node.run(30, None)
    assert code == "mqtt_not_serving"
    assert "its MQTT server ended with status 1" in sentence


def test_the_metrics_are_those_of_the_last_report(node):
    assert b"\nzbroker_mqtt_up 0.0\n" in node.gateways.metrics()
    node.run(1, SERVING)
    lines = node.gateways.metrics().decode().splitlines()
    assert {"zbroker_mqtt_up 1.0", "zbroker_mqtt_serving 1.0", "zbroker_mqtt_active 1.0"} < set(lines)
    assert 'zbroker_mqtt_dropped_messages_total{cause="forbidden"} 2.0' in lines


def test_the_server_gets_a_socket_for_each_address(monkeypatch):
    monkeypatch.setattr(mqtt_process, "server_context", lambda *_: None)
    monkeypatch.setattr(mqtt_process, "open_listener", lambda address: address.port)
    monkeypatch.setattr(mqtt_process, "GatewayProcess", lambda *given, **_: given)
    lists = "listen: [127.0.0.1:1, 127.0.0.1:2], tls_listen: [127.0.0.1:3, 127.0.0.1:4]"
    settings = config.loads(f"{NODE}mqtt: {{{lists}, tls_cert: a.pem}}").mqtt
    _, listens, arguments, _ = mqtt_process.MqttProcess(settings, [], print).gateway
    words = arguments([listen() for listen in listens])
    assert words[-4:] == ["--socket=1", "--socket=2", "--tls-socket=3", "--tls-socket=4"]


def test_a_taken_port_stops_the_start_and_leaves_the_other_port_free(monkeypatch):
    monkeypatch.setattr(gateway_process, "BIND_TIMEOUT_S", 0)
    monkeypatch.setattr(mqtt_process, "server_context", lambda *_: None)
    port = free_ports(2)
    ports = f"listen: '127.0.0.1:{port}', tls_listen: '127.0.0.1:{port + 1}'"
    with socket.create_server(("127.0.0.1", port + 1)), pytest.raises(AddressInUse, match="perhaps by Mosquitto"):
        Gateways(config.loads(f"{NODE}mqtt: {{{ports}, tls_cert: a.pem}}"), [], print)
    socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.long
def test_a_node_serves_its_servers_metrics_and_lets_it_save_at_a_stop(tmp_path):
    with running_node(tmp_path, http=True, mqtt={}) as node:
        node.start_mqtt(PATIENCE)

        def metrics():
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.http_port, PATIENCE)) as connection:
                connection.request("GET", "/metrics")
                return connection.getresponse().read().decode()

        wait_for(lambda: "\nzbroker_mqtt_active 1.0\n" in metrics(), PATIENCE, "the metrics")
        login = ()
        if node.key:
            login = (node.admin.add_user("lamp", None, publish="lamp").name, node.admin.set_password("lamp"))
        with connected(node.mqtt, login) as lamp:
            lamp.publish("lamp", b"on", qos=1, retain=True).wait_for_publish(PATIENCE)
        assert node.stop(PATIENCE) == 0
    # Otherwise the server saves its retained messages only every 10 s.
    assert any(b"retained/lamp" in file.read_bytes() for file in node.data.glob("topics/*/*/*.log"))
