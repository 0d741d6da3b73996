"""Feeds clients' bytes to the pure MQTT server, and reads its answers, in simulated time and without nodes.

    rig = Rig()
    lamp = rig.connect("lamp")
    lamp.subscribe("lamps/#")
    rig.connect("switch", version=4).publish("lamps/1", "on")
    assert lamp.payloads() == [b"on"]

    raw = rig.open()
    raw.send(b"\\x30\\x00")
    assert raw.take() == [] and raw.is_closed

Each call lets `STEP_S` pass, which is enough for a commit and a save. `packets` builds and parses the packets.
"""

from __future__ import annotations

import random

from gateways.mqtt import packets
from gateways.mqtt.machines import Lan, ServerProcess
from gateways.mqtt.memory_cluster import MemoryCluster
from gateways.mqtt.packets import CONNACK, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, SESSION_EXPIRY, SUBACK, UNSUBACK

from zbroker.gateways.mqtt.limits import Limits
from zbroker.protocol.messages import User
from zbroker.shared.mqtt.routes import OWN_TOPICS, Route
from zbroker.shared.security.passwords import hash_password
from zbroker.testing.simulator.timeline import SECOND, Timeline

STEP_S = 0.05
DEVICE_HOST = "10.0.1.1"
PASSWORD = "secret"


def user(name, password=PASSWORD, **rights):
    """Returns a user with a password. Without rights, it may publish and subscribe to everything."""
    password_hash = hash_password(password.encode(), b"twelve bytes", 1)
    return User(name=name, password_hash=password_hash, **(rights or {"publish": ("#",), "subscribe": ("#",)}))


class _Process(ServerProcess):
    def __init__(self, rig, node, **options):
        self._cluster = rig.cluster
        super().__init__(rig.lan, node, rig.cluster.hosts[node], rig.rng, **options)

    def submit(self, message, body, on_reply):
        self._cluster.submit(self.node, message, body, lambda *answer: self.call(lambda: on_reply(*answer)))

    def metadata_version(self):
        return self._cluster.version


class Rig:
    """Servers on the nodes `n1`, `n2` and so on, of which `n1` begins as the active one.

    Args:
        routes: the topic of each filter. The topics are created, unless `topics` is False.
        users: if given, the cluster has keys.
        settings: further fields of `MqttSettings`.
        limits: fields of `Limits`.
    """

    def __init__(self, nodes=1, *, routes=None, users=None, anonymous="", topics=True, settings=None, **limits):
        self.timeline = Timeline()
        self.rng = random.Random(0)
        self.lan = Lan(self.timeline)
        self.cluster = MemoryCluster(
            self.timeline, {f"n{number}": f"10.0.0.{number}" for number in range(1, nodes + 1)}
        )
        self.routes = routes or {}
        self.servers = {}
        self._all = []
        self._options = {"limits": Limits(**limits), "key": "" if users is None else "key", "anonymous": anonymous}
        self._options |= settings or {}
        for one in users or ():
            self.cluster.set_user(one)
        for name in [*OWN_TOPICS, *self.routes.values()] if topics else ():
            self.cluster.create_topic(name, **OWN_TOPICS.get(name, {}))
        for node in self.cluster.hosts:
            self.start(node, wait=topics)

    def run(self, seconds=STEP_S):
        """Lets time pass."""
        self.timeline.run(self.timeline.now + round(seconds * SECOND))
        assert not any(process.error for process in self._all), [process.error for process in self._all]

    def run_until(self, condition, seconds=20):
        for _ in range(round(seconds / STEP_S)):
            if condition():
                return
            self.run()
        raise AssertionError(f"not within {seconds} s; the log:\n{self.log}")

    def start(self, node="n1", *, wait=True):
        """Starts a node's server with the present `routes`, and waits until it accepts clients."""
        routes = tuple(Route(*route) for route in self.routes.items())
        process = self.servers[node] = _Process(self, node, routes=routes, **self._options)
        self._all.append(process)
        if wait:
            self.run_until(lambda: process.server.problem is None)
        return process

    def restart(self, node="n1", *, in_order=False):
        """Kills a server, or stops it in order, and starts another. So it has only what was committed."""
        process = self.servers[node]
        if in_order:
            process.server.stop()
            self.run_until(lambda: not process.is_alive)
        process.kill()
        return self.start(node)

    def close(self):
        for process in self._all:
            process.kill()

    @property
    def log(self):
        """What all servers have logged."""
        return "\n".join(line for process in self._all for line in process.lines)

    @property
    def warnings(self):
        return [line for process in self._all for line in process.warnings]

    def counts(self, name, node="n1"):
        """Returns a metric, by label."""
        return self.servers[node].server.report().counts[name]

    def records(self, topic="mqtt"):
        """Returns the key, the value and the headers of a topic's records."""
        return [(record.key, record.value, dict(record.headers)) for record in self.cluster.records(topic)]

    def values(self, topic="mqtt"):
        return [record.value for record in self.cluster.records(topic)]

    def produce(self, key, value, headers=None, topic="mqtt", **options):
        """Writes a record, as an application does."""
        key = key.encode() if isinstance(key, str) else key
        self.cluster.produce(topic, [(key, value, tuple((headers or {}).items()))], **options)
        self.run()

    def open(self, node="n1", *, version=5, host=DEVICE_HOST):
        """Returns a client that has sent nothing yet."""
        return Client(self, self.servers[node].address, version, host)

    def connect(self, client_id="", *, node="n1", host=DEVICE_HOST, persistent=False, reason=0, **options):
        """Returns a client that has got its CONNACK, with that reason. The options are those of `packets.connect`."""
        if persistent:
            options["clean"] = False
            options["properties"] = {SESSION_EXPIRY: 0xFFFFFFFF, **options.get("properties", {})}
        if "user" in options:
            options.setdefault("password", PASSWORD)
        client = self.open(node, version=options.get("version", 5), host=host)
        client.send(packets.connect(client_id, **options))
        self.run_until(lambda: client.received or client.is_closed)
        client.connack = client.expect(CONNACK)
        assert client.connack.reason == reason, client.connack
        return client


class Client:
    """One connection. It sends nothing by itself, not even an acknowledgement.

    Attributes:
        received: the server's packets that were not taken yet.
        is_closed: whether the server has closed the connection.
    """

    is_frozen = False

    def __init__(self, rig, address, version, host):
        self.host = host
        self.version = version
        self.received = []
        self.is_closed = False
        self.connack = None
        self._rig = rig
        self._buffer = bytearray()
        self._packet_id = 0
        self.socket = rig.lan.connect(self, address)
        self.socket.receiver = self

    # Bytes ---

    def send(self, *data):
        self.socket.write(b"".join(data))
        self._rig.run()

    def drop(self):
        """Closes the connection without DISCONNECT."""
        self.socket.close()
        self._rig.run()

    def take(self):
        """Returns the packets that have come, and forgets them."""
        taken, self.received = self.received, []
        return taken

    def expect(self, kind):
        """Takes the first packet of a kind, which must have come."""
        found = [packet for packet in self.received if packet.kind == kind]
        assert found, f"found {self.received}, expected a packet of type {kind}; the log:\n{self._rig.log}"
        self.received.remove(found[0])
        return found[0]

    # Whole steps ---

    def publish(self, topic, payload=b"", qos=1, **options):
        """Publishes with all steps of the QoS. Returns the PUBACK or PUBREC."""
        self._packet_id += 1
        self.send(packets.publish(topic, payload, qos, self._packet_id, version=self.version, **options))
        answer = self.expect({1: PUBACK, 2: PUBREC}[qos]) if qos else None
        if qos == 2 and answer.reason < 0x80:
            self.send(packets.ack(PUBREL, self._packet_id))
            self.expect(PUBCOMP)
        return answer

    def subscribe(self, topic_filter, options=1, identifier=None):
        """Returns the reason in the SUBACK."""
        properties = {packets.SUBSCRIPTION_ID: identifier} if identifier else None
        self.send(packets.subscribe({topic_filter: options}, properties=properties, version=self.version))
        return self.expect(SUBACK).reason

    def unsubscribe(self, topic_filter):
        self.send(packets.unsubscribe([topic_filter], version=self.version))
        return self.expect(UNSUBACK).reason

    def disconnect(self, reason=None, properties=None):
        self.send(packets.disconnect(reason, properties))
        self.socket.close()

    def messages(self):
        """Takes all messages, and acknowledges them, until no more come."""
        found = []
        self._rig.run()
        while steps := [packet for packet in self.received if packet.kind in (PUBLISH, PUBREL)]:
            self.received = [packet for packet in self.received if packet.kind not in (PUBLISH, PUBREL)]
            found += [packet for packet in steps if packet.kind == PUBLISH]
            kinds = [PUBCOMP if packet.kind == PUBREL else (0, PUBACK, PUBREC)[packet.qos] for packet in steps]
            self.send(*(packets.ack(kind, one.packet_id) for kind, one in zip(kinds, steps, strict=True) if kind))
        return found

    def payloads(self):
        return [message.payload for message in self.messages()]

    # For its socket ---

    def call(self, action):
        action()

    def on_data(self, data):
        self._buffer += data
        self.received += packets.take_packets(self._buffer, self.version)

    def on_end(self):
        self.is_closed = True

    def on_drained(self):
        pass
