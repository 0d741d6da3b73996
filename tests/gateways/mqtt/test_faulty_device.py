"""One device misbehaves in each way that has a limit, while 50 others come and go, and miss nothing.

The limits are small, and each fault must reach its limit. The faulty device has a user of its own, or shares the user
of all, as in a cluster without keys.
"""

from __future__ import annotations

import itertools
import random

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import PASSWORD, user
from gateways.mqtt.packets import CONNACK, PUBACK, PUBLISH, SUBACK, Will

from zbroker.gateways.mqtt.limits import Limits

DEVICES = 50
ROUNDS = 12
BAD = "10.0.6.66"
LIMITS = {
    "connections": 1000, "spare_connections": 60, "unauthenticated_bytes": 8 << 20, "saved_sessions": 400,
    "saved_bytes": 1 << 20, "subscriptions": 2000, "subscription_bytes": 4 << 20, "retained_messages": 300,
    "retained_bytes": 500_000, "uncommitted_bytes": 6 << 20, "arriving_bytes": 16 << 20, "unsent_bytes": 20_000,
    "unacknowledged": 20, "backlog": 20, "turn_deliveries": 100, "login_seconds": 1.0,
}  # fmt: skip
NOT_OF_DEVICES = {"partitions"}


class Device:
    """A healthy device with a persistent session, a will, a retained state and a topic for commands."""

    def __init__(self, rig, number):
        self.name = f"plug{number}"
        self.client = None
        self.has_session = False
        self.commands, self.received, self.published, self.acknowledged = [], [], [], 0
        self.state = None
        self._rig = rig
        self._host = f"10.0.3.{number}"

    def connect(self):
        self.client = self._rig.open(version=4, host=self._host)
        will = Will(f"will/{self.name}", b"x" * 1500)
        self._send(packets.connect(self.name, version=4, clean=False, will=will, user="plant", password=PASSWORD))
        if not self.has_session:
            self._send(packets.subscribe({f"command/{self.name}": 1}, version=4))

    def act(self, rng):
        if self.client is None:
            if rng.random() < 0.2:
                self.connect()
        elif rng.random() < 0.15:
            self._send(packets.disconnect())
            self.client.socket.close()
            self.client = None
        elif rng.random() < 0.03:
            self._publish(f"image/{self.name}", b"x" * 70_000)
        else:
            self.state = b"%d" % len(self.published) * rng.randint(1, 40)
            self._publish(f"state/{self.name}", self.state, retain=True)

    def listen(self):
        if self.client is None:
            return
        assert not self.client.is_closed, [line for line in self._rig.log.splitlines() if self._host in line]
        for packet in self.client.take():
            if packet.kind == CONNACK:
                assert (packet.reason, packet.is_present) == (0, self.has_session), self.name
            elif packet.kind == SUBACK:
                assert packet.reason == 1, self.name
                self.has_session = True
            elif packet.kind == PUBLISH:
                self.received.append(packet.payload)
                self._send(packets.ack(PUBACK, packet.packet_id))
            else:
                self.acknowledged += packet.kind == PUBACK

    def _publish(self, topic, payload, **options):
        self.published.append((topic.encode(), payload))
        self._send(packets.publish(topic, payload, 1, len(self.published), version=4, **options))

    def _send(self, data):
        self.client.socket.write(data)


class Faulty:
    """The faulty device. Each method of `FAULTS` is one round of a fault."""

    def __init__(self, rig, name):
        self._rig = rig
        self._user = name
        self._numbers = itertools.count()
        self._kept = {}

    def _open(self, *data, client_id=None, **options):
        client = self._rig.open(host=BAD)
        client_id = client_id or f"bad{next(self._numbers)}"
        client.socket.write(packets.connect(client_id, user=self._user, password=PASSWORD, **options) + b"".join(data))
        return client

    def _on_one_connection(self, name, *data):
        if name not in self._kept or self._kept[name].is_closed:
            self._kept[name] = self._open(client_id=name)
        self._kept[name].socket.write(b"".join(data))
        return self._kept[name]

    def _leave_sessions(self, count, prefix=""):
        for _ in range(count):
            client_id = f"{prefix}{next(self._numbers)}"
            self._open(packets.disconnect(), client_id=client_id, properties={packets.SESSION_EXPIRY: 99_999})

    def _some(self, count):
        return itertools.islice(self._numbers, count)

    def leaks_connections(self):
        for _ in range(200):
            self._open()

    def never_logs_in(self):
        for _ in range(300):
            self._rig.open(host=BAD).socket.write(b"\x10" + packets.varint(100_000) + b"x" * 30_000)

    def logs_in_slowly_or_hugely(self):
        self._rig.open(host=BAD)
        self._rig.open(host=BAD).socket.write(b"\x10" + packets.varint(1 << 20))

    def makes_up_client_ids(self):
        self._leave_sessions(100)

    def makes_up_long_client_ids(self):
        self._leave_sessions(20, "x" * 20_000)

    def makes_up_filters(self):
        self._on_one_connection("filters", packets.subscribe({f"f{number}": 0 for number in self._some(600)}))

    def makes_up_deep_filters(self):
        filters = {f"{number}{'/' * 150}": 0 for number in self._some(30)} | {"/" * 300: 0}
        self._on_one_connection("deep", packets.subscribe(filters))

    def makes_up_retained_topics(self):
        rows = (packets.publish(f"state/bad/{number}", "1", 0, retain=True) for number in self._some(100))
        self._on_one_connection("topics", *rows)

    def retains_large_messages(self):
        rows = (
            packets.publish(f"large/{number}", "x" * (60_000 >> number % 12), 0, retain=True)
            for number in self._some(24)
        )
        self._on_one_connection("large", *rows)

    def floods_a_stalled_topic(self):
        self._rig.cluster.held.add("stalled")
        for number in range(2):
            self._on_one_connection(f"flood{number}", packets.publish("stalled", "x" * 50_000, 0) * 15)

    def never_finishes_packets(self):
        for _ in range(4):
            self._open(b"\x30" + packets.varint(1 << 20) + b"\x00\x01a")

    def never_reads(self):
        data = packets.subscribe({"own/#": 1, "state/#": 1}), packets.publish("own/0", "x" * 30_000, 0) * 25
        self._on_one_connection("deaf", *data).socket.set_reading(False)

    def never_acknowledges(self):
        rows = (packets.publish("mute", "1", 1, number) for number in range(1, 151))
        self._on_one_connection("mute", packets.subscribe({"mute": 1}), *rows)

    def makes_up_aliases(self):
        self._on_one_connection("aliases", packets.publish("a", qos=0, properties={packets.ALIAS: 11}))


def said(*sentences):
    return lambda rig, _parts: all(sentence in rig.log for sentence in sentences)


FAULTS = {
    "leaks_connections": (["connections"], said("limit of 1,000 clients")),
    "never_logs_in": (["spare_connections", "unauthenticated_bytes"], said("too many connections have not logged in")),
    "logs_in_slowly_or_hugely": (["login_seconds", "connect_bytes"], said("not logged in within", "its CONNECT has")),
    "makes_up_client_ids": (["saved_sessions"], said("is given up: the server has its limit of 400")),
    "makes_up_long_client_ids": (["saved_bytes"], said("is given up: saved sessions take")),
    "makes_up_filters": (["subscriptions"], said("has 2,000 subscriptions")),
    "makes_up_deep_filters": (
        ["subscription_bytes", "filter_levels"],
        lambda rig, parts: "at most 200 levels" in rig.log and parts.subscriptions.size > 4_130_000,
    ),
    "makes_up_retained_topics": (["retained_messages"], said("is given up: there are 300 retained")),
    "retains_large_messages": (["retained_bytes"], said("is given up: retained messages have")),
    "floods_a_stalled_topic": (["uncommitted_bytes"], lambda _rig, parts: parts.log.size > (6 << 20) - 60_000),
    "never_finishes_packets": (["arriving_bytes"], lambda _rig, parts: parts.intake._waiting),
    "never_reads": (["unsent_bytes"], said("reads too slowly")),
    "never_acknowledges": (
        ["unacknowledged", "backlog", "uncommitted_messages", "turn_deliveries"],
        lambda _rig, parts: any(session.backlog.behind for session in parts.presence.sessions.values()),
    ),
    "makes_up_aliases": (["topic_aliases"], said("found the topic alias 11")),
}
"""The limits of each fault, and how to tell that the fault has reached them."""


def test_each_limit_has_its_fault():
    assert {name for names, _ in FAULTS.values() for name in names} == set(Limits.__struct_fields__) - NOT_OF_DEVICES


def run_plant(new_rig, seed, faults):
    """Runs the devices beside some faults, and checks that they have missed nothing. Returns the rig."""
    rng = random.Random(seed)
    rig = new_rig(users=[user("plant"), user("faulty")], routes={"stalled": "stalled"}, **LIMITS)
    faulty = Faulty(rig, ("plant", "faulty")[seed % 2])
    devices = [Device(rig, number) for number in range(DEVICES)]

    def settle():
        for _ in range(3):
            rig.run(0.15)
            for device in devices:
                device.listen()

    for number in range(ROUNDS):
        for fault in rng.sample(faults, len(faults)):
            getattr(faulty, fault)()
        for device in devices[: DEVICES - 10]:  # the last ten are new when all limits are reached
            if device.client is None and number == ROUNDS - 1:
                device.connect()
            elif number < ROUNDS - 1:
                device.act(rng)
            if device.has_session:
                device.commands.append(b"%d" % number)
                rig.cluster.produce("mqtt", [(f"command/{device.name}".encode(), device.commands[-1], ())])
        settle()
    for device in devices[DEVICES - 10 :]:
        device.connect()
    settle()
    for device in devices:
        device.state = b"last" * 100
        device._publish(f"state/{device.name}", device.state, retain=True)
    settle()
    check_nothing_is_missed(rig, devices)
    return rig


def check_nothing_is_missed(rig, devices):
    dashboard = rig.connect("dashboard", user="plant", host="10.0.4.1")
    assert dashboard.subscribe("state/+") == 1
    states = {message.topic: message.payload for message in dashboard.messages()}
    assert states == {f"state/{device.name}": device.state for device in devices}
    records = [(key, value) for key, value, _ in rig.records()]
    assert not [key for key, _ in records if key.startswith(b"will/")]
    for device in devices:
        assert (device.has_session, device.acknowledged) == (True, len(device.published)), device.name
        assert device.received == device.commands, device.name
        own_topics = {topic for topic, _ in device.published}
        assert [record for record in records if record[0] in own_topics] == device.published, device.name


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("fault", FAULTS)
def test_fifty_devices_miss_nothing_beside_a_fault(new_rig, fault, seed):
    rig = run_plant(new_rig, seed, [fault])
    assert FAULTS[fault][1](rig, rig.servers["n1"].server.active.parts), f"the limit was not reached:\n{rig.log}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 22))
def test_fifty_devices_miss_nothing_beside_all_faults_at_once(new_rig, seed):
    run_plant(new_rig, seed, list(FAULTS))
