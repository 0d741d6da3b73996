"""The short paths for simple messages do exactly what the general paths do."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import PUBACK, PUBLISH

from zbroker.gateways.mqtt.sessions.publishing import Publishing
from zbroker.gateways.mqtt.sessions.sending import Sending

SHORT_PATHS = {"take_simple": Publishing, "send_simple": Sending, "take_simple_acks": Sending}
USERS = [
    user("all"),
    user("narrow", publish=("plain",), subscribe=("plain",)),
    user("slow", publish=("#",), rate=2000),
]
SUBSCRIBERS = {
    "plain": ({"version": 4}, ["plain"]),
    "größe": ({}, ["größe"]),
    "qos0": ({}, ["qos0", 0]),
    "qos2": ({}, ["qos2", 2]),
    "numbered": ({}, ["numbered", 1, 7]),
    "window": ({"properties": {packets.RECEIVE_MAXIMUM: 2}}, ["window"]),
    "small": ({"properties": {packets.PACKET_MAXIMUM: 112}}, ["small"]),
    "shared": ({}, ["$share/all/shared"]),
    "remote": ({}, ["remote", 0x05]),
    "routed": ({}, ["routed"]),
}
"""By MQTT topic: the options of its only subscriber's CONNECT, and the arguments of its SUBSCRIBE."""


@pytest.fixture
def compare(new_rig, monkeypatch):
    """Runs a script with and without the short paths. Returns how often each has taken and declined something."""
    uses = Counter()

    def counted(name, path):
        def call(*arguments):
            result = path(*arguments)
            uses[name, bool(result)] += 1
            return result

        return call

    def outcome(script, limits):
        rig = new_rig(users=USERS, routes={"routed": "readings"}, **limits)
        rig.cluster.alter_topic("readings", max_batch="1KiB")
        rig.run(0.2)
        seen = list(script(rig))
        rig.run(1.5)
        stored = [rig.cluster.records(topic) for topic in rig.cluster.topics]
        return seen, stored, rig.log, rig.servers["n1"].server.report()

    def run(script, **limits):
        for name, owner in SHORT_PATHS.items():
            monkeypatch.setattr(owner, name, counted(name, getattr(owner, name)))
        short = outcome(script, limits)
        for name, owner in SHORT_PATHS.items():
            monkeypatch.setattr(owner, name, lambda *_: 0)
        assert short == outcome(script, limits)
        return uses

    return run


def connect(rig, name):
    if name not in SUBSCRIBERS:
        return rig.connect(name, user=name)
    options, subscription = SUBSCRIBERS[name]
    client = rig.connect(name, user="all", persistent=True, **options)
    client.subscribe(*subscription)
    return client


def random_publish(rng, version):
    payload = bytes(rng.choice((0, 5, 5, 100, 101, 120, 600)))
    qos = rng.choice((0, 1, 1, 1, 1, 1, 2))
    properties = {packets.MESSAGE_EXPIRY: 60} if rng.random() < 0.1 else None
    options = {"retain": rng.random() < 0.1, "properties": properties, "version": version}
    return packets.publish(rng.choice(list(SUBSCRIBERS)), payload, qos, rng.randint(1, 0xFFFF), **options)


def traffic(rig):
    rng = random.Random(0)
    clients = {name: connect(rig, name) for name in [*SUBSCRIBERS, "narrow", "slow"]}
    for _ in range(90):
        name = rng.choice(list(clients))
        client = clients[name]
        received = client.take()
        yield received, client.is_closed
        if client.is_closed or rng.random() < 0.15:
            client.drop()
            rig.produce(name, rng.choice((None, b"command")))
            clients[name] = connect(rig, name)
            continue
        data = b"".join(packets.ack(PUBACK, one.packet_id) for one in received if one.kind == PUBLISH and one.qos == 1)
        data += b"".join(random_publish(rng, client.version) for _ in range(rng.randint(1, 12)))
        cut = rng.randrange(len(data))
        client.send(data[:cut])
        client.send(data[cut:])
    for client in clients.values():
        rig.run(0.3)
        yield client.messages()


@pytest.mark.parametrize("limits", [{"uncommitted_messages": 4}, {"uncommitted_bytes": 1000, "unsent_bytes": 300}])
@pytest.mark.slow
def test_mixed_traffic_has_the_same_outcome(compare, limits):
    uses = compare(traffic, **limits)
    assert all(uses[name, is_taken] for name in SHORT_PATHS for is_taken in (True, False)), uses


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 5])
def test_faulty_packets_have_the_same_outcome(compare, version):
    body = packets.publish("ab", "c", 1, 1, version=version)[2:]
    faulty = [bytes((0x32, size)) + body[:size] for size in range(len(body))]
    faulty += [packets.publish(topic, "", 1, 1, version=version) for topic in ("", "a/#", "+", "\0", b"\xff")]
    faulty += [packets.publish("routed", bytes(2000), 1, 1, version=version), b"\x32\x06\x00\x01a\0\0\0"]
    faulty += [packets.ack(PUBACK, packet_id) for packet_id in (0, 2, 3)]
    faulty += [b"\x40\x03\x00\x01\x80", b"\x40\x01\x00", b"\x40\x02\x00\x01\x41\x02\x00\x02"]

    def script(rig):
        for packet in faulty:
            client = rig.connect("faulty", user="all", version=version)
            client.subscribe("own", 2)
            client.publish("own", qos=1)
            client.publish("own", qos=2)
            client.send(packet)
            yield client.take(), client.is_closed

    assert compare(script)["take_simple", False] >= 13
