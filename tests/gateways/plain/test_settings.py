"""Where the plain port listens, and what happens if it cannot."""

from __future__ import annotations

import contextlib
import socket
import time

import psutil
import pytest
import zmq
from support.patience import PATIENCE

from zbroker.base.plain_address import free_port
from zbroker.cli.commands.node import _plain_ports, write_configs
from zbroker.errors import ConfigError
from zbroker.node import config, gateway_process
from zbroker.testing.nodes import NodeProcess, running_node, wait_for

NODE = "node: a\ndata: data\ncluster: {name: c, nodes: {a: '127.0.0.1:5550'}}\n"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("plain: 0.0.0.0:5595", "there is no key"),
        ("plain: {listen: '127.0.0.1:5551'}", "needs for itself"),
        ("kafka: 127.0.0.1:9092\nplain: 127.0.0.1:9092", "that of 'kafka'"),
    ],
)
def test_a_wrong_address_is_refused(tmp_path, text, problem):
    with pytest.raises(ConfigError, match=problem):
        config.loads(NODE + text, tmp_path / "node.yaml")


def test_an_existing_file_gets_no_port(tmp_path):
    assert config.loads(NODE, tmp_path / "node.yaml").plain is None


@pytest.mark.parametrize(
    ("nodes", "port", "kafka"), [(5, 5550, None), (2, 5550, 5595), (1, 5595, None), (1, 65532, None)]
)
def test_dev_keeps_clear_of_its_other_ports(tmp_path, nodes, port, kafka):
    files = write_configs(tmp_path, nodes, port, kafka=kafka, plain=_plain_ports(nodes, port, kafka, None))
    assert len({config.load(file).plain.port for file in files.values()}) == nodes


@pytest.mark.slow
def test_a_taken_port_is_a_problem_and_stops_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(gateway_process, "BIND_TIMEOUT_S", 0)
    events = []
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert free_port(port, ()) != port
        node = config.loads(f"{NODE}plain: 127.0.0.1:{port}", tmp_path / "node.yaml")
        gateway = gateway_process.plain_port(node.plain, node, [], lambda event, **_: events.append(event))
        with contextlib.closing(gateway):
            while not gateway.problem:
                time.sleep(0.01)
    assert "change 'plain' in the node's file" in gateway.problem
    assert events == ["gateway_failed"]


@pytest.mark.processes
def test_the_process_starts_for_the_first_client_and_answers_it(tmp_path):
    with running_node(tmp_path, plain=True, key="") as node:
        node.admin.create_topic("sales")
        assert psutil.Process(node.pid).children() == []
        with zmq.Context() as context, context.socket(zmq.REQ) as client:
            client.linger = 0
            client.rcvtimeo = int(1000 * PATIENCE)
            client.connect(f"tcp://{node.plain}")
            client.send_multipart([b"ticket", b"sales"])
            assert client.recv_multipart()[0] in (b"ok", b"again")


@pytest.mark.long
@pytest.mark.processes
def test_a_port_that_cannot_run_is_a_finding_until_it_runs(tmp_path):
    node = NodeProcess(tmp_path, plain=True)

    def mentions():
        return node.log.read_text().count("does not serve all its clients: its plain port could not be started")

    try:
        with socket.create_server(("127.0.0.1", config.load(node.config).plain.port)):
            node.start()
            wait_for(lambda: mentions() == 1, 60, "the finding")
        wait_for(lambda: mentions() == 2, 60, "the end of the finding")
    finally:
        node.kill()
