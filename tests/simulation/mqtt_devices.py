"""A simulated MQTT client that keeps to the specification: it reconnects, repeats, and remembers its packet ids."""

from __future__ import annotations

import random
from math import inf

from gateways.mqtt import packets
from gateways.mqtt.machines import PORT
from gateways.mqtt.packets import CONNACK, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, SUBACK

from zbroker.base.units import Address
from zbroker.testing.simulator.timeline import MS, SECOND

KEEP_ALIVE_S = 2
CONNECT_TIMEOUT_S = 3
IN_FLIGHT_MAX = 10
TICK_US = 250 * MS


class Device:
    """A client with a will. It tries the nodes at random.

    Attributes:
        acknowledged: the payloads for which it has got PUBACK or PUBREC, in order.
        inbox: the messages that its application was given.
        problems: the rules that a server has broken towards it.
    """

    is_frozen = False

    def __init__(self, name, cluster, lan, *, qos=0, filters=None, is_persistent=True, retain=False):
        """With a `qos`, it publishes. A device that is not persistent has a new client id on each connection."""
        self.name = name
        self.host = f"10.0.1.{next(lan.ports) % 250}"
        self.qos = qos
        self.retain = retain
        self.is_persistent = is_persistent
        self.is_publishing = False
        self.is_alive = True
        self.is_ready = False
        self.acknowledged = []
        self.inbox = []
        self.problems = []
        self._cluster = cluster
        self._lan = lan
        self._rng = random.Random(f"{cluster.seed} {name}")
        self._version = self._rng.choice((4, 5))
        self._filters = filters or {}
        self._socket = None
        self._buffer = bytearray()
        self._is_connected = False
        self._has_session = False
        self._is_subscribed = not filters
        self._deadline = inf
        self._pinged_at = 0.0
        self._count = 0
        self._outgoing = {}
        """By packet id: a payload, or None once only PUBCOMP is missing."""
        self._incoming = set()
        cluster.timeline.after(self._rng.randrange(TICK_US), self._tick)

    @property
    def topic(self):
        return f"plant/{self.name}"

    @property
    def is_idle(self):
        return self._is_connected and not self._outgoing and not self._incoming

    def die(self):
        """Loses its power."""
        self.is_alive = self._is_connected = False
        if self._socket is not None:
            self._socket.close(silently=self._rng.random() < 0.5)

    def _tick(self):
        if not self.is_alive:
            return
        self._cluster.timeline.after(self._rng.randint(TICK_US // 2, 2 * TICK_US), self._tick)
        now = self._cluster.now
        if now > self._deadline:
            self.on_end()
        if self._socket is None:
            self._connect()
        elif self._is_connected:
            for _ in range(self._rng.choice((0, 1, 1, 3)) if self.is_publishing else 0):
                self._publish()
            if self._deadline == inf and now >= self._pinged_at + KEEP_ALIVE_S - 2 * TICK_US / SECOND:
                self._pinged_at = now
                self._deadline = now + KEEP_ALIVE_S
                self._socket.write(packets.PINGREQ)

    def _connect(self):
        machine = self._rng.choice(list(self._cluster.machines.values()))
        self._socket = self._lan.connect(self, Address(machine.host, PORT))
        if self._socket is None:
            return
        self._socket.receiver = self
        self._deadline = self._cluster.now + CONNECT_TIMEOUT_S
        properties = {packets.SESSION_EXPIRY: 3600, packets.RECEIVE_MAXIMUM: 5} if self.is_persistent else None
        connect = packets.connect(
            self.name if self.is_persistent else f"{self.name}-{self._rng.getrandbits(32)}", version=self._version,
            clean=not self.is_persistent, keep_alive=KEEP_ALIVE_S, will=packets.Will(f"wills/{self.name}"),
            properties=properties,
        )  # fmt: skip
        self._socket.write(connect)

    def _publish(self):
        # The lowest free id, so that ids are used again as early as MQTT allows.
        if free := [packet_id for packet_id in range(1, IN_FLIGHT_MAX + 1) if packet_id not in self._outgoing]:
            self._count += 1
            self._outgoing[free[0]] = f"{self.name}:{self._count}".encode()
            self._send(free[0], dup=False)

    def _send(self, packet_id, *, dup):
        if (payload := self._outgoing[packet_id]) is None:
            self._socket.write(packets.ack(PUBREL, packet_id))
        else:
            options = {"retain": self.retain, "dup": dup, "version": self._version}
            self._socket.write(packets.publish(self.topic, payload, self.qos, packet_id, **options))

    def _on_connack(self, packet):
        if packet.reason:
            return
        if self._has_session and not packet.is_present:
            self.problems.append(f"session: that of {self.name} is gone")
            self._incoming.clear()
        self._has_session = self.is_persistent
        self._is_connected = True
        self._pinged_at = self._cluster.now
        self._deadline = inf
        for packet_id in self._outgoing:
            self._send(packet_id, dup=True)
        if not self._is_subscribed:
            self._socket.write(packets.subscribe(self._filters, 99, version=self._version))
        self.is_ready = self._is_subscribed

    def _on_publish(self, packet):
        if packet.qos < 2 or packet.packet_id not in self._incoming:
            self.inbox.append(packet)
        if packet.qos == 2:
            self._incoming.add(packet.packet_id)
        if packet.qos:
            self._socket.write(packets.ack(PUBACK if packet.qos == 1 else PUBREC, packet.packet_id))

    def _on_packet(self, packet):
        packet_id = packet.packet_id
        if packet.kind == CONNACK:
            self._on_connack(packet)
        elif packet.kind == PUBLISH:
            self._on_publish(packet)
        elif packet.kind == PUBACK:
            self.acknowledged.append(self._outgoing.pop(packet_id))
        elif packet.kind == PUBREC:
            self.acknowledged.append(self._outgoing[packet_id])
            self._outgoing[packet_id] = None
            self._send(packet_id, dup=False)
        elif packet.kind == PUBCOMP:
            del self._outgoing[packet_id]
        elif packet.kind == PUBREL:
            self._incoming.discard(packet_id)
            self._socket.write(packets.ack(PUBCOMP, packet_id))
        elif packet.kind == SUBACK:
            self._is_subscribed = self.is_ready = True
        elif packet.kind == packets.PINGRESP:
            self._deadline = inf

    # For its socket ---

    def call(self, action):
        action()

    def on_data(self, data):
        self._buffer += data
        for packet in packets.take_packets(self._buffer, self._version):
            self._on_packet(packet)

    def on_end(self):
        self._cluster.trace.note(self.name, f"has lost its connection to {self._socket.peer.host}")
        self._socket.close()
        self._socket = None
        self._buffer.clear()
        self._is_connected = False
        self._deadline = inf

    def on_drained(self):
        pass
