"""Finds out whether this gateway reaches the cluster, and which other gateways answer.

Kafka's clients connect to the brokers that the metadata name, so a gateway that does not answer has to be left out
there. Each gateway therefore asks the others for their API versions twice a second. A gateway that has peers and
reaches no controller for `CUT_OFF_AFTER` checks is *cut off*. It then closes its connections, so that its clients move
to a gateway that can serve them.
"""

from __future__ import annotations

import asyncio
import ssl
import struct
from time import monotonic

from zbroker.base.log_limits import Trouble
from zbroker.gateways.kafka.brokers import Broker, Brokers
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.log import warn
from zbroker.protocol import messages
from zbroker.shared.kafka.settings import GatewaySettings

INTERVAL = 0.5
PROBE_TIMEOUT = 3.0
CUT_OFF_AFTER = 6
"""Checks in a row without a controller after which the gateway leaves its clients to the others."""
WARN_AFTER = 30.0
"""Seconds for which a live node's gateway may be silent. A start, or the restart of one that hangs, takes less."""

_API_VERSIONS = struct.pack(">ihhih", 10, 18, 0, 0, -1)


class Monitor:
    """See the module.

    Attributes:
        is_cut_off: there are other gateways, and this one does not reach the majority of the cluster.
    """

    def __init__(self, settings: GatewaySettings, client: ClusterClient) -> None:
        self.is_cut_off = False
        self._settings, self._client = settings, client
        self._silent: set[str] = set()
        self._cut_off = Trouble(grace=WARN_AFTER)
        self._silences: dict[str, Trouble] = {}
        self._cached: tuple[object, Brokers] | None = None
        self._tls: ssl.SSLContext | None = None
        if settings.tls_cert:  # a probe sends nothing secret, and learns only that somebody answers
            self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    @property
    def brokers(self) -> Brokers:
        """The brokers as of now."""
        metadata, settings = self._client.metadata, self._settings
        if self._cached is None or self._cached[0] is not metadata:
            self._cached = metadata, Brokers(metadata.nodes, settings.node, settings.advertised, self._silent)
        return self._cached[1]

    async def run(self) -> None:
        """Runs until it is cancelled."""
        probes: dict[str, asyncio.Task[None]] = {}
        misses = 0
        async with asyncio.TaskGroup() as tasks:
            while True:
                peers = {
                    name: broker for name, broker in self.brokers.configured.items() if name != self._settings.node
                }
                for name, peer in peers.items():
                    if name not in probes or probes[name].done():
                        probes[name] = tasks.create_task(self._probe(name, peer))
                misses = misses + 1 if peers and not await self._sees_controller() else 0
                self.is_cut_off = misses >= CUT_OFF_AFTER
                self._warn_if_cut_off(monotonic())
                self._warn_of_silent(peers, monotonic())
                await asyncio.sleep(INTERVAL)

    def _warn_if_cut_off(self, now: float) -> None:
        """Warns once if the gateway stays cut off for longer than a slow election takes."""
        if not self.is_cut_off:
            self._cut_off.end(now)
        elif self._cut_off.note(now):
            warn("cut_off", "no controller can be reached, so clients are turned away to the other gateways")

    def _warn_of_silent(self, peers: dict[str, Broker], now: float) -> None:
        """Warns once of a gateway that stays silent although its node is up. The nodes report a node that is down."""
        alive = {node.name for node in self._client.metadata.nodes if node.alive and not self.is_cut_off}
        silent = sorted(self._silent & alive & peers.keys())
        self._silences = {node: self._silences.get(node) or Trouble(grace=WARN_AFTER) for node in silent}
        for node in silent:
            if self._silences[node].note(now):
                warn(
                    "peer_silent",
                    f"{node} is up, but its gateway at {peers[node].host}:{peers[node].port} does not answer; others "
                    f"stand in. Check that address, the firewall and the log of {node}",
                )

    async def _sees_controller(self) -> bool:
        asked = self._client.send(messages.Metadata(topics=[]))
        await asyncio.wait([asked], timeout=2 * INTERVAL)
        reply = asked.result()[0] if asked.done() else None
        return isinstance(reply, messages.MetadataReply) and reply.controller is not None

    async def _probe(self, node: str, peer: Broker) -> None:
        """Asks another gateway for its versions again and again, until it fails to answer."""
        writer, has_answered = None, False
        try:
            async with asyncio.timeout(PROBE_TIMEOUT) as deadline:
                reader, writer = await asyncio.open_connection(peer.host, peer.port, ssl=self._tls)
                while self.brokers.configured.get(node) == peer:
                    writer.write(_API_VERSIONS)
                    await reader.readexactly(int.from_bytes(await reader.readexactly(4)) & 0xFFFF)
                    self._mark(node, is_silent=False)
                    has_answered = True
                    deadline.reschedule(asyncio.get_running_loop().time() + INTERVAL + PROBE_TIMEOUT)
                    await asyncio.sleep(INTERVAL)
        except (OSError, EOFError) as error:
            if has_answered and not isinstance(error, TimeoutError):
                return  # it closes connections that do not log in; the next probe tells
            self._mark(node, is_silent=True)
        finally:
            if writer is not None:
                writer.transport.abort()

    def _mark(self, node: str, *, is_silent: bool) -> None:
        if is_silent != (node in self._silent):
            self._silent ^= {node}
            self._cached = None
