"""WebSockets through a real nginx, with the configuration of the guide."""

from __future__ import annotations

import contextlib
import re
import socket

import pytest
from gateways.mqtt import packets
from gateways.mqtt.websockets import ORIGIN, frame, request
from support.nginx import nginx_block, nginx_with
from support.patience import PATIENCE

from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.keyless("the pages have no password")


@pytest.fixture(scope="module")
def location(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), mqtt={"websocket_origins": [ORIGIN]}) as node:
        node.start_mqtt(PATIENCE)
        block, count = re.subn(r"192\.168\.1\.11:1883", node.mqtt, nginx_block("mqtt-security"))
        assert count == 1
        yield block


@contextlib.contextmanager
def page(port, origin=ORIGIN):
    """Yields the status of a WebSocket's handshake, and the connection as a file."""
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as sock, sock.makefile("rwb") as stream:
        sock.sendall(request(Host=f"127.0.0.1:{port}", Origin=origin))
        head = []
        while line := stream.readline().strip():
            head.append(line)
        yield int(head[0].split()[1]), stream


def answer_to(packet, stream):
    """Returns the type of the packet that answers a packet."""
    stream.write(frame(packet))
    stream.flush()
    _, size = stream.read(2)
    return stream.read(size)[0] >> 4


@pytest.mark.parametrize(("host", "own_status"), [("$http_host", 101), ("$host", 403)])
def test_a_page_on_another_port_of_the_proxys_machine_is_refused(location, tmp_path, host, own_status):
    with nginx_with(tmp_path, location.replace("$http_host", host)) as port:
        own = f"http://127.0.0.1:{port}"
        expected = {ORIGIN: 101, own: own_status, "http://127.0.0.1": 403, "https://127.0.0.1": 403}
        for origin, expected_status in expected.items():
            with page(port, origin) as (status, _):
                assert status == expected_status, origin


def test_an_idle_page_outlives_nginxs_default_timeout(location, tmp_path):
    default = "proxy_read_timeout 2s;"  # in place of 60 s
    without_timeout = re.sub(r"proxy_read_timeout .*", "", location)
    with (
        nginx_with(tmp_path / "guide", default + location) as port,
        nginx_with(tmp_path / "control", default + without_timeout) as control_port,
        page(port) as (_, idle),
    ):
        assert answer_to(packets.connect("idle"), idle) == packets.CONNACK
        with page(control_port) as (_, control):
            assert answer_to(packets.connect("control"), control) == packets.CONNACK
            assert control.read() == b""
        assert answer_to(packets.publish("a", "awake"), idle) == packets.PUBACK
