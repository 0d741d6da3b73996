"""An MQTT server beside each simulated node. It shares its node's fate, as a child process does."""

from __future__ import annotations

import random

from gateways.mqtt.machines import ServerProcess

from zbroker.client.admin.requests import AdminRequests, admin_request
from zbroker.gateways.mqtt.process.main import REQUEST_TIMEOUT_S
from zbroker.testing.simulator.clients import FallibleClient
from zbroker.testing.simulator.timeline import MS


class _ClusterClient(FallibleClient):
    """A server's connection to the nodes: the same core as in the real process."""

    def __init__(self, name, cluster, incarnation):
        super().__init__(name, cluster)
        self.connections = dict.fromkeys(self.connections, incarnation * 1_000_000)
        self.requests = AdminRequests(self.network, self.metadata, self.rng.random, groups_kept=1)

    def step(self):
        return self.requests.step(self.now)


class SimulatedServer(ServerProcess):
    """One run of a node's MQTT server."""

    def __init__(self, lan, machine, incarnation, **options):
        cluster = machine.cluster
        self.name = f"{machine.name}-mqtt"
        self._cluster = cluster
        self._client = _ClusterClient(self.name, cluster, incarnation)
        cluster.network.join(self.name)
        cluster.trace.note(self.name, "starts")
        rng = random.Random(f"{cluster.seed} {self.name} {incarnation}")
        super().__init__(lan, machine.name, machine.host, rng, **options)

    def freeze(self):
        super().freeze()
        self._client.freeze()

    def thaw(self):
        super().thaw()
        self._client.thaw()

    def kill(self, *, silently=False):
        if self.is_alive:
            self._client.crash()
            self._cluster.network.leave(self.name)
        super().kill(silently=silently)

    def submit(self, message, body, on_reply):
        bodies = [None]

        def on_complete(outcome):
            self.call_later(0, lambda: on_reply(outcome, bodies.pop()))

        request = admin_request(message, body, bodies.append)
        self._client.requests.submit(request, on_complete, REQUEST_TIMEOUT_S, self._client.now)
        self._client.wake_soon()

    def metadata_version(self):
        return self._client.metadata.version

    def log(self, level, event, sentence):
        self._cluster.trace.note(self.name, sentence)


class Servers:
    """Starts each node's server, and starts it again while the node runs.

    Attributes:
        running: the last server of each node.
        errors: those with which servers have ended.
    """

    def __init__(self, cluster, lan, **settings):
        self.running = {}
        self.errors = []
        self.starts = 0
        self._cluster = cluster
        self._lan = lan
        self._settings = settings

    @property
    def active(self):
        return [server for server in self.running.values() if server.is_active]

    def start(self, node):
        """Starts a node's server, unless it runs or its node does not."""
        machine = self._cluster.machines[node]
        if machine.is_up and not (node in self.running and self.running[node].is_alive):
            self.starts += 1
            self.running[node] = SimulatedServer(
                self._lan, machine, self.starts, on_exit=lambda: self._on_exit(node), **self._settings
            )

    def start_soon(self, node):
        self._cluster.timeline.after(self._cluster.rng.randint(200 * MS, 1000 * MS), lambda: self.start(node))

    def _on_exit(self, node):
        if (error := self.running[node].error) is not None:
            self.errors.append(f"the server of {node} has failed: {error!r}")
        self.start_soon(node)
