"""MQTT as a source and as a sink, against Mosquitto."""

from __future__ import annotations

import gc
import itertools
import os
import subprocess

import pytest
import trustme
from support.bridges import Mosquitto, count, fill, numbers, stored, values
from support.patience import PATIENCE
from support.tools import need

from zbroker.testing.nodes import free_ports, wait_for


def test_an_orderly_restart_repeats_nothing_not_even_retained_messages(servers, admin, name, bridge, tmp_path):
    admin.create_topic(name, 4)
    with Mosquitto(tmp_path) as broker:
        broker.publish("plant/state", [b"retained"], retain=True)
        first = bridge(f"{broker.url}/plant/#", f"topic:{name}").ready()
        broker.publish("office/door", [b"elsewhere"])
        broker.publish("plant/oven 1", numbers(0, 2000))
        assert first.stop() == 0
        broker.publish("plant/ö", [b""])
        second = bridge(f"{broker.url}/plant/#", f"topic:{name}")
        wait_for(lambda: b"" in [record.value for record in stored(servers, name)], PATIENCE)
        assert second.stop() == 0
        assert count(admin, name) == 2002
    by_key = {}
    for record in stored(servers, name):
        by_key.setdefault(record.key.decode(), []).append(record.value)
    assert by_key == {"plant/state": [b"retained"], "plant/oven 1": numbers(0, 2000), "plant/ö": [b""]}


def test_records_that_make_no_message_are_counted(servers, topic, run, tmp_path):
    keys = [b"a", None, b"x/#", b"\xff", b"line\n", b"large", b"b/c"]
    fill(servers, topic, [b"1", b"", b"", b"", b"", bytes(2000), None], keys)
    with Mosquitto(tmp_path, "allow_anonymous true", "max_packet_size 1000") as broker:
        got = broker.subscribe("#")
        status, said = run(f"topic:{topic}", f"{broker.url}/{{topic}}/{{key}}", "--from", "earliest", "--until-end")
        assert status == 1
        assert f"offset 1 of {topic}/0 has no key" in said
        assert said.endswith("2 messages, 5 dropped\n")
        wait_for(lambda: len(got) == 2, PATIENCE)
    assert got == [(f"{topic}/a", b"1"), (f"{topic}/b/c", b"")]


@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
def test_tls_passwords_and_the_brokers_rights(servers, topic, run, tmp_path, monkeypatch):
    authority, port = trustme.CA(), free_ports(1)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    subprocess.run([need("mosquitto_passwd"), "-c", "-b", tmp_path / "users", "ada", "s3/cr@t"], check=True)
    (tmp_path / "acl").write_text("user ada\ntopic readwrite allowed\n")
    lines = [f"password_file {tmp_path}/users", f"acl_file {tmp_path}/acl", f"listener {port} 127.0.0.1"]
    fill(servers, topic, [b"1"])

    def send(url):
        status, said = run(f"topic:{topic}", url, "--from", "earliest", "--until-end")
        assert "s3" not in said
        return status, said

    with Mosquitto(tmp_path, *lines, f"certfile {tmp_path}/server.pem", f"keyfile {tmp_path}/server.pem"):
        url = f"mqtts://ada:s3%2Fcr@t@127.0.0.1:{port}"
        assert "is not trusted" in send(f"{url}/allowed")[1]
        gc.collect()  # paho leaves the socket of a failed handshake open
        monkeypatch.setenv("SSL_CERT_FILE", os.fspath(tmp_path / "ca.pem"))
        assert send(f"{url}/allowed")[0] == 0
        assert f"refuses offset 0 of {topic}/0: Not authorized" in send(f"{url}/forbidden")[1]
        assert "refuses the connection: Not authorized" in send(f"mqtts://ada:s3@127.0.0.1:{port}/allowed")[1]
        monkeypatch.setenv("ZBROKER_MQTT_USER", "ada")
        monkeypatch.setenv("ZBROKER_MQTT_PASSWORD", "s3/cr@t")
        assert send(f"mqtts://127.0.0.1:{port}/allowed")[0] == 0


def test_a_record_at_which_the_broker_hangs_up_is_named(servers, topic, bridge, tmp_path):
    fill(servers, topic, numbers(0, 4), [b"a", "\U0001fffe".encode(), b"b", b"level/" * 300])
    with Mosquitto(tmp_path) as broker:
        sink = bridge(f"topic:{topic}", f"{broker.url}/{{key}}", "--from", "earliest")
        sink.wait_to_say(f"has ended the connection at offset 3 of {topic}/0")
        assert sink.stop() == 1
        assert sink.said.endswith("2 messages, 1 dropped\n")


def test_a_broker_without_qos_1_is_refused(topic, run, tmp_path):
    with Mosquitto(tmp_path, "allow_anonymous true", "max_qos 0") as broker:
        status, said = run(f"topic:{topic}", f"{broker.url}/a", "--until-end")
    assert (status, "takes only QoS 0" in said) == (1, True), said


@pytest.mark.parametrize("length", [1, 2])
def test_a_message_goes_round_a_circle_only_once(length, servers, admin, name, bridge, tmp_path):
    topics = [admin.create_topic(f"{name}.{number}").name for number in range(length)]
    with Mosquitto(tmp_path) as broker:
        sinks = []
        sources = []
        for topic, following in itertools.pairwise([*topics, topics[0]]):
            sources.append(bridge(f"{broker.url}/{topic}", f"topic:{topic}"))
            sinks.append(bridge(f"topic:{topic}", f"{broker.url}/{following}", "--from", "earliest"))
        for source in sources:
            source.ready()
        broker.publish(topics[0], [b"first"])
        sinks[0].wait_to_say("the bridges form a circle")
        broker.publish(topics[0], [b"second"])
        wait_for(lambda: values(servers, topics[0]).count(b"second") == 2, PATIENCE)
        assert sinks[0].stop() == 0
    assert values(servers, topics[0]) == [b"first", b"first", b"second", b"second"]
    assert sinks[0].said.endswith("2 messages, 0 dropped\n")


def test_further_parts_of_messages_are_named_once(servers, topic, run, tmp_path):
    fill(servers, topic, [b"1", b"2"], headers={"zmq.frame": b"pixels"})
    with Mosquitto(tmp_path) as broker:
        status, said = run(f"topic:{topic}", f"{broker.url}/a", "--from", "earliest", "--until-end")
    assert (status, said.count("which MQTT leaves out; a bridge to parquet:")) == (0, 1)
    assert said.endswith("2 messages, 0 dropped\n")
