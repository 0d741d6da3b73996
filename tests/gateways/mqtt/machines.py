"""MQTT servers and TCP in simulated time. The servers are the real pure code; a subclass links them to a cluster."""

from __future__ import annotations

import itertools
from collections import deque
from functools import partial

from zbroker.base.units import Address
from zbroker.gateways.mqtt.server import Server
from zbroker.shared.mqtt.settings import MqttSettings
from zbroker.shared.security.passwords import is_password
from zbroker.testing.simulator.cluster import WALL_START_MS
from zbroker.testing.simulator.timeline import MS, SECOND

PORT = 1883
FIRST_ADDRESS = "10.0.9.9"
"""The source of a server's connection that names none. It is not the address of the server's node."""
LATENCY_US = 200
KERNEL_BYTES = 64 << 10
"""What a connection holds for a receiver that does not read."""
READ_BYTES = 64 << 10


class Lan:
    """The connections between hosts. `cuts` has the pairs of hosts between which nothing passes."""

    def __init__(self, timeline):
        self.timeline = timeline
        self.cuts = set()
        self.unpowered = set()
        self.listeners = {}
        self.sockets = {}
        self.ports = itertools.count(40_000)

    def is_open(self, one, other):
        return frozenset((one, other)) not in self.cuts and self.unpowered.isdisjoint((one, other))

    def connect(self, owner, address, source=None):
        """Returns a socket for an owner; None if the address refuses, or cannot be reached."""
        listener = self.listeners.get(address)
        if listener is None or not self.is_open(owner.host, address.host):
            return None
        local = Address(source or owner.host, next(self.ports))
        near, far = Socket(self, owner, local, address), Socket(self, listener, address, local)
        near.other, far.other = far, near
        listener.call(partial(listener.accept, far))
        return near

    def wake(self):
        """Delivers what has waited for a cut or a freeze."""
        for socket in list(self.sockets):
            socket.wake()


class Socket:
    """One end of a connection, as `zbroker.gateways.mqtt.interfaces.Socket`. Its owner has `host` and `is_frozen`."""

    def __init__(self, lan, owner, local, peer):
        self.owner = owner
        self.local = local
        self.peer = peer
        self.is_tls_port = False
        self.problem = ""
        self.waited = 0.0
        self.made_at = lan.timeline.now
        self.receiver = None
        self.other = None
        self.is_reading = True
        self.is_closed = False
        self._lan = lan
        self._incoming = bytearray()
        self._has_fin = False
        self._has_told_end = False
        self._is_woken = False
        self._has_leftover = False
        lan.sockets[self] = None

    def write(self, data):
        if self.is_closed:
            return 0
        if self.other.is_closed:
            self._has_fin = True  # a reset, which a machine sends once it has power again
            self.wake()
            return 0
        self.other._incoming += data
        self.other.wake()
        left = 0 if self.other.is_reading else max(0, len(self.other._incoming) - KERNEL_BYTES)
        self._has_leftover |= left > 0
        return left

    def set_reading(self, is_reading):
        self.is_reading = is_reading
        self.wake()

    def has_ended(self):
        return self._has_fin and not self._incoming

    def close(self, *, silently=False):
        if not self.is_closed:
            self.is_closed = True
            del self._lan.sockets[self]
            if silently:
                self.other._incoming.clear()
            else:
                self.other._has_fin = True
                self.other.wake()

    def wake(self):
        if not self._is_woken and (self._incoming or self._has_fin):
            self._is_woken = True
            self._lan.timeline.after(LATENCY_US, self._deliver)

    def _deliver(self):
        self._is_woken = False
        if self.is_closed or self.owner.is_frozen or self.receiver is None or not self.is_reading:
            return
        if not self._lan.is_open(self.local.host, self.peer.host):
            return
        if self._incoming:
            data = bytes(self._incoming[:READ_BYTES])
            del self._incoming[:READ_BYTES]
            self.receiver.on_data(data)
            self.wake()
            if self.other._has_leftover and len(self._incoming) <= KERNEL_BYTES:
                self.other._has_leftover = False
                self.other.owner.call(self.other._drained)
        elif self._has_fin and not self._has_told_end:
            self._has_told_end = True
            self.receiver.on_end()

    def _drained(self):
        if not self.is_closed:
            self.receiver.on_drained()


class ServerProcess:
    """A server and its `Host`, but for `submit` and `metadata_version`.

    Attributes:
        lines: its log.
        warnings: those of the lines that are warnings.
        error: with which it has ended.
        hashes: how many passwords it has checked.
    """

    def __init__(self, lan, node, host, rng, *, limits=None, on_exit=lambda: None, **settings):
        self.node = node
        self.host = host
        self.address = Address(host, PORT)
        self.is_alive = True
        self.is_frozen = False
        self.lines = []
        self.warnings = []
        self.error = None
        self.hashes = 0
        self._lan = lan
        self._rng = rng
        self._on_exit = on_exit
        self._backlog = deque()
        self._hashing_until = 0
        self.server = Server(self, MqttSettings(node=node, servers=(), listen=self.address, **settings), limits)
        lan.listeners[self.address] = self

    @property
    def is_active(self):
        return self.is_alive and self.server.active is not None

    def call(self, action):
        if self.is_frozen:
            self._backlog.append(action)
        elif self.is_alive:
            action()

    def accept(self, socket):
        socket.waited = (self._lan.timeline.now - socket.made_at) / SECOND
        self.server.accept(socket)
        socket.wake()

    def freeze(self):
        self.is_frozen = self.is_alive

    def thaw(self):
        self.is_frozen = False
        self._lan.wake()
        while self._backlog:
            self._lan.timeline.after(self._rng.randrange(2 * LATENCY_US), partial(self.call, self._backlog.popleft()))

    def kill(self, *, silently=False):
        """Ends the process. `silently`, as in a power cut, its peers are not told."""
        if not self.is_alive:
            return
        self.is_alive = self.is_frozen = False
        self._backlog.clear()
        del self._lan.listeners[self.address]
        for socket in [socket for socket in self._lan.sockets if socket.owner is self]:
            socket.close(silently=silently)
        self.server.close()

    # Host ---

    def clock(self):
        return self._lan.timeline.now / SECOND

    def wall_clock(self):
        return WALL_START_MS + self._lan.timeline.now // MS

    def call_later(self, seconds, action):
        self._lan.timeline.after(round(seconds * SECOND), partial(self.call, action))

    def new_token(self):
        return f"{self._rng.getrandbits(64):016x}"

    def check_password(self, password, password_hash, on_checked):
        self.hashes += 1
        self._hashing_until = max(self._hashing_until, self.clock()) + 0.001
        self.call_later(self._hashing_until - self.clock(), lambda: on_checked(is_password(password, password_hash)))

    def resolve(self, name, on_resolved):
        self.call_later(0, lambda: on_resolved((name,)))

    def connect(self, address, source, on_connected):
        if self._lan.is_open(self.host, address.host):
            self.call_later(0.0004, lambda: on_connected(self._lan.connect(self, address, source or FIRST_ADDRESS)))
        else:
            self.call_later(1.5, lambda: on_connected(None))

    def log(self, level, event, sentence):
        self.lines.append(sentence)
        if level == "warning":
            self.warnings.append(sentence)

    def exit(self, error):
        if self.is_alive:
            self.error = error
            self.kill()
            self._on_exit()
