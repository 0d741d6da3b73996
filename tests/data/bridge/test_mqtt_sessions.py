"""The session of a source `mqtt://`: after a restore, after a power cut, and with a second bridge."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import paho.mqtt.client as paho
import pytest
import trustme
from support.bridges import Mosquitto, count, numbers, run_mqtt_until, values
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.data.bridge.mqtt.source import has_records
from zbroker.errors import RequestTimedOut
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, wait_for

GUIDE = (Path(__file__).parents[3] / "docs/guides/mqtt-bridge.md").read_text()
GUIDES_SETTINGS = re.search(r"```\n(max_queued_messages.*?)```", GUIDE, re.DOTALL)[1].splitlines()


def zbroker(servers, *words):
    subprocess.run([sys.executable, "-m", "zbroker", *words, "--servers", servers], check=True, capture_output=True)


def leave_session_of_version_0_4(broker, cluster_id, topic, topic_filter):
    name = "zbroker" + hashlib.sha256(f"{cluster_id} {topic} {topic_filter}".encode()).hexdigest()[:16]
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
    answers = []
    client.on_subscribe = lambda *answer: answers.append(answer)
    client.connect("127.0.0.1", broker.port)
    client.subscribe(topic_filter, qos=1)
    run_mqtt_until(client, lambda: answers)
    client.disconnect()


@pytest.mark.parametrize("has_other_topic", [False, True])
@pytest.mark.long_cases("False")
def test_sessions_outlast_a_restore_and_an_upgrade(has_other_topic, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        with running_node(tmp_path / "old") as old, Admin(old.servers) as admin:
            for topic in ("before", "after"):
                admin.create_topic(topic)
            leave_session_of_version_0_4(broker, admin.cluster().id, "before", "plant/#")
            zbroker(old.servers, "backup", tmp_path / "backup")
        with running_node(tmp_path / "new") as new, Admin(new.servers) as admin:
            if has_other_topic:
                admin.create_topic("scratch")
            zbroker(new.servers, "restore", tmp_path / "backup")
            leave_session_of_version_0_4(broker, admin.cluster().id, "after", "plant/#")
            for end in (10, 20):
                broker.publish("plant/oven", numbers(end - 10, end))
                for topic in ("before", "after"):
                    source = bridge(f"{broker.url}/plant/#", f"topic:{topic}", "--servers", new.servers)
                    wait_for(lambda: count(admin, topic) >= end, PATIENCE)  # noqa: B023
                    assert source.stop() == 0
                    assert "session" not in source.said
                    assert values(new.servers, topic) == numbers(0, end)


def test_a_lost_session_is_reported(admin, topic, bridge, tmp_path):
    with Mosquitto(tmp_path, "allow_anonymous true", "persistence false") as broker:
        command = (f"{broker.url}/plant/#", f"topic:{topic}")
        first = bridge(*command).ready()
        broker.publish("plant/oven", [b"1"])
        wait_for(lambda: count(admin, topic), PATIENCE)
        assert "session" not in first.said
        broker.stop()
        broker.start()
        first.wait_to_say("has forgotten the bridge's session").stop()
        broker.stop()
        broker.start()
        bridge(*command).wait_to_say("has no session for this bridge")


@pytest.mark.parametrize(("answer", "expected"), [({1: 5}, True), ({1: 0}, False), (RequestTimedOut("no"), None)])
def test_a_partition_without_a_leader_is_not_taken_for_empty(answer, expected):
    admin = Mock()
    admin.describe_topic.return_value.partitions = [Mock(partition=0, end_offset=0), Mock(partition=1, end_offset=None)]
    admin.offsets.side_effect = [answer]
    assert has_records(admin, "t") is expected


@pytest.mark.long
@pytest.mark.processes
def test_a_missing_session_is_reported_while_the_topic_has_no_leader(bridge, tmp_path):
    with Mosquitto(tmp_path) as broker, ClusterProcesses(tmp_path / "cluster") as cluster:
        cluster.admin.create_topic("t", 1, 1)
        cluster.stop(wait_for(lambda: cluster.leader_of("t"), PATIENCE))
        source = bridge(f"{broker.url}/plant/#", "topic:t", "--servers", cluster.servers, "--timeout", "3s")
        source.wait_to_say("has no session for this bridge, although topic:t may have records")


def test_two_bridges_with_one_session_say_so_and_go_on(servers, topic, bridge, tmp_path):
    with Mosquitto(tmp_path) as broker:
        both = [bridge(f"{broker.url}/plant/#", f"topic:{topic}") for _ in range(2)]
        for one in both:
            one.wait_to_say("another bridge seems to use the same session")
        broker.publish("plant/oven", [b"1"])
        wait_for(lambda: b"1" in values(servers, topic), PATIENCE)
        assert [one.process.poll() for one in both] == [None, None]


def test_with_the_guides_settings_and_tls_no_kill_loses_a_message(servers, admin, topic, bridge, tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem := tmp_path / "server.pem")
    port = free_ports(1)
    tls = [f"listener {port} 127.0.0.1", f"certfile {pem}", f"keyfile {pem}"]

    def start():
        environment = os.environ | {"SSL_CERT_FILE": os.fspath(tmp_path / "ca.pem")}
        return bridge(f"mqtts://127.0.0.1:{port}/plant/#", f"topic:{topic}", env=environment)

    def cut_power():
        broker.publish("elsewhere", [b""])  # Mosquitto saves just after it has acknowledged
        broker.kill()
        broker.start()

    with Mosquitto(tmp_path, "allow_anonymous true", *GUIDES_SETTINGS, *tls) as broker:
        first = start().ready()
        cut_power()
        sensor = threading.Thread(target=broker.publish, args=("plant/oven", numbers(0, 100)))
        sensor.start()
        wait_for(lambda: count(admin, topic), PATIENCE)
        first.kill()
        sensor.join()
        broker.publish("plant/oven", numbers(100, 120))
        cut_power()
        second = start().ready()
        broker.publish("plant/oven", numbers(120, 140))
        wait_for(lambda: b"139" in values(servers, topic), PATIENCE)  # Mosquitto does not save what is on its way
        cut_power()
        broker.publish("plant/oven", [b"140"])
        wait_for(lambda: b"140" in values(servers, topic), PATIENCE)
        assert second.stop() == 0
    assert list(dict.fromkeys(values(servers, topic))) == numbers(0, 141)
    assert "session" not in first.said + second.said


def test_a_source_needs_only_the_right_to_write(bridge, tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    with (
        running_node(tmp_path / "node", key=tmp_path / "cluster.key") as node,
        Admin(node.servers, key=node.key) as admin,
        Mosquitto(tmp_path) as broker,
    ):
        admin.create_topic("readings")
        admin.add_user("hall1", key := tmp_path / "hall1.key", write=["readings"])
        bridge(f"{broker.url}/plant/#", "topic:readings", "--servers", node.servers, "--key", key).ready()
        broker.publish("plant/oven", [b"1"])
        wait_for(lambda: count(admin, "readings") == 1, PATIENCE)
