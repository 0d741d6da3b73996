"""The guide to MQTT runs as a reader types it, but for addresses and ports."""

from __future__ import annotations

import contextlib
import re
import textwrap
from pathlib import Path

import pytest
import yaml
from docs.test_tutorial import Reader, matches, steps
from support.bridges import Mosquitto, stored
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE
from support.tools import need

from zbroker import config
from zbroker.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, running_node, wait_for

GUIDE = (Path(__file__).parents[2] / "docs/mqtt.md").read_text(encoding="utf-8")
BLOCKS = [(kind, textwrap.dedent(text)) for kind, text in re.findall(r"```(\w+)\n(.*?) *```", GUIDE, re.DOTALL)]

pytestmark = pytest.mark.keyless("a reader makes the keys")


def block(word):
    (found,) = [text for _, text in BLOCKS if word in text]
    return found


@pytest.fixture
def reader(tmp_path):
    need("mosquitto_pub")
    with contextlib.closing(Reader(tmp_path)) as reader:
        yield reader


@pytest.mark.processes
def test_the_sessions_run_to_their_end(reader):
    port = free_ports(1)
    for step in steps(GUIDE):
        command = re.sub(r"^mosquitto_.ub", rf"\g<0> -p {port}", step.command).replace("--mqtt", f"--mqtt {port}")
        printed = reader.type(command)
        assert matches(step.output, printed), f"$ {step.command}\n{printed}"


def test_all_settings_are_taken():
    shown = [text for kind, text in BLOCKS if kind == "yaml"]
    routes = textwrap.indent(block("mqtt_routes"), "  ")
    cluster = f"node: a\ndata: a\ncluster:\n  name: a\n  key: a.key\n  nodes: {{a: 192.168.1.11:5550}}\n{routes}"
    servers = [config.loads(cluster + text).mqtt for text in shown if text.startswith("mqtt:")]
    assert [len(server.routes) for server in servers] == [2] * (len(shown) - 1)


@pytest.mark.long
def test_a_plant_moves_from_mosquitto_and_uses_tls(reader, tmp_path):
    def run(word, *changes):
        text = block(word).replace("192.168.1.11", "127.0.0.1")
        for old, new in changes:
            assert old in text
            text = text.replace(old, new)
        return reader.run(text)

    need("openssl")
    run("openssl")
    reader.run("mosquitto_passwd -c -b passwd oven1 secret && echo secret > oven1.password")
    cluster_key(tmp_path / "cluster.key").write()
    shown = yaml.safe_load(block("tls_listen"))["mqtt"]
    files = {name: str(tmp_path / shown[name]) for name in ("tls_cert", "tls_key")}
    with running_node(tmp_path / "node", key=tmp_path / "cluster.key", mqtt=files) as node:
        node.start_mqtt(PATIENCE)
        reader.type(f"export ZBROKER_KEY={node.key}")
        reader.type(f"export ZBROKER_SERVERS={node.servers}")
        run("--import", ("sudo cat /etc/mosquitto/", "cat "))
        node.admin.allow("oven1", publish="plant/oven1/#", subscribe="settings/#")
        password = run("user add mosquitto").splitlines()[-1]

        with Mosquitto(tmp_path) as mosquitto:
            mosquitto.publish("settings/limit", [b"220"], retain=True)
            mosquitto.stop()
        link = block("connection zbroker").replace("192.168.1.11:1883", node.mqtt).replace("PASSWORD", password)
        with Mosquitto(tmp_path, "allow_anonymous true", link) as mosquitto:
            at_mosquitto = mosquitto.subscribe("plant/#")
            wait_for(lambda: stored(node.servers, "mqtt", key=node.key), PATIENCE, "the retained message")
            run("--cafile", ("8883", node.mqtt_tls.rpartition(":")[2]))
            received = []
            with connected(node.mqtt, ("oven1", "secret"), received=received) as oven:
                subscribe(oven, "#")
                publish(oven, [("plant/oven1/celsius", b"183")])
                wait_for(lambda: received and len(at_mosquitto) == 2, PATIENCE, "the messages in both directions")
        # Mosquitto may send a retained message twice when it connects.
        assert set(received) == {("settings/limit", b"220")}
        values = [record.value for record in stored(node.servers, "mqtt", key=node.key)]
        assert [value for value in values if value != b"220"] == [b"182", b"183"]
        assert "forbidden" not in node.said()
