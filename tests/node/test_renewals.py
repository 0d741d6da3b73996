"""All four servers of a real node take a renewed certificate, and its end is a finding until then."""

from __future__ import annotations

import contextlib
import socket
import ssl
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
import trustme
import yaml
from gateways.mqtt import packets
from support.patience import PATIENCE

from zbroker.base.service_reports import encode_certificate_report
from zbroker.base.units import parse_address
from zbroker.node import gateway_process
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

pytestmark = pytest.mark.keyless("its node has a key of its own")


def certify(folder, days):
    """Writes the files for a new authority, and returns a context that trusts only that authority."""
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1", not_after=datetime.now(UTC) + timedelta(days=days))
    issued.cert_chain_pems[0].write_to_path(folder / "cert.pem")
    issued.private_key_pem.write_to_path(folder / "key.pem")
    return ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())


def connect(address, trust):
    return trust.wrap_socket(socket.create_connection(parse_address(address), PATIENCE), server_hostname="127.0.0.1")


def is_trusted(address, trust):
    with contextlib.suppress(OSError), connect(address, trust):
        return True
    return False


def test_mqtt_kafka_web_and_the_console_are_renewed_without_a_restart(tmp_path):
    old = certify(tmp_path, 13)
    key = tmp_path / "cluster.key"
    cluster_key(key).write()
    files = {"tls_cert": str(tmp_path / "cert.pem"), "tls_key": str(tmp_path / "key.pem")}
    listens = {command: f"127.0.0.1:{free_ports(1)}" for command in ("web", "console")}
    tls = ["--tls-cert", files["tls_cert"], "--tls-key", files["tls_key"]]
    services = {name: {"zbroker": [name, "--listen", at, *tls], "key": str(key)} for name, at in listens.items()}
    with contextlib.closing(NodeProcess(tmp_path / "node", key=key, mqtt=files, kafka=files)) as node:
        node.config.write_text(yaml.safe_dump(yaml.safe_load(node.config.read_text()) | {"services": services}))
        node.start(PATIENCE).start_mqtt(PATIENCE)
        addresses = [node.mqtt_tls, node.kafka, *listens.values()]
        wait_for(lambda: all(is_trusted(address, old) for address in addresses), PATIENCE, "all servers")

        def ending():
            return {one.subject for one in node.admin.cluster().findings if one.code == "certificate_ending"}

        servers = {f"{title}@node1" for title in ("MQTT server", "Kafka gateway", "service web", "service console")}
        wait_for(lambda: ending() == servers, PATIENCE, "the findings")
        node.admin.add_user("oven", None, publish="#")
        login = {"user": "oven", "password": node.admin.set_password("oven")}
        with connect(node.mqtt_tls, old) as device:
            device.sendall(packets.connect("oven", version=4, **login))
            assert device.recv(4) == b"\x20\x02\x00\x00"
            new = certify(tmp_path, 15)
            wait_for(lambda: all(is_trusted(address, new) for address in addresses), PATIENCE, "the new certificate")
            wait_for(lambda: not ending(), PATIENCE, "the end of the findings")
            device.sendall(b"\xc0\x00")
            assert device.recv(2) == b"\xd0\x00"
        assert node.said().count("is started as process") == len(services)
        assert "started again" not in node.said()


def test_a_report_of_the_certificate_is_no_sign_of_life(monkeypatch):
    """The thread that reports goes on while the gateway's event loop hangs."""
    program = f"import os, sys; os.write(1, {encode_certificate_report('ends')!r}); sys.stdin.read()"
    events = []

    def start_python(_command, **options):
        return subprocess.Popen([sys.executable, "-c", program], **options)

    def report(event, **_):
        events.append(event)

    monkeypatch.setattr(gateway_process, "start_python", start_python)
    monkeypatch.setattr(gateway_process, "SILENCE_MAX_S", 0)  # so it is killed at its first sign of life
    gateway = gateway_process.GatewayProcess("gateway", [], lambda _: [], report, needs_port=False, decode=bytes)
    with contextlib.closing(gateway):
        wait_for(lambda: gateway.certificate_problem or events, PATIENCE, "the report")
        assert (gateway.certificate_problem, gateway.latest) == ("ends", None)
    assert events == []
