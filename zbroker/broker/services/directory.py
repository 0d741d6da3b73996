"""What a node knows of the services of all nodes, and as the controller, which node runs each `one_of` service.

Nothing of this is stored. Each node sends a `ServiceReport` to all others, so a new controller knows what runs where,
and leaves it there. The controller sends each node a `ServiceGrant`, which is a lease. A service that moves is granted
to its new node once the old node has reported its end, or is taken for dead.

A cluster without services sends neither message. Never starts a process: a `ServiceHost` does.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Protocol

from zbroker.broker.cluster.peer_connections import PeerConnections
from zbroker.broker.interfaces import BrokerSettings, RequestContext, SendReply
from zbroker.broker.services.placement import find_candidates, place
from zbroker.metadata.health.service_checks import FailingService, ServiceFacts
from zbroker.metadata.quorum import MetadataQuorum
from zbroker.protocol import messages
from zbroker.protocol.features import SERVICES_LEVEL
from zbroker.protocol.peer_messages import DeclaredService, ServiceGrant, ServiceReport

REPEAT_MS = 1000
"""How often an unchanged report or grant is sent again."""
LEASE_MS = 10_000
"""How long a grant holds, besides the allowance. It ends a second copy; it does not prevent one."""
SETTLE_MS = 60_000
"""How long a node is available before it takes services from other nodes."""
HICCUP_MS = 1500
"""How long a node that was fenced for its silence keeps its services. A move costs more than a short pause."""
STAND_IN_MS = 60_000
"""How long a service waits for the files of its nodes to have it, since nodes are reloaded one after another."""
START_MS = 3000
"""How long a controller that has just started waits for further nodes, so that they get their share at once."""
GRACE_MS = 5000
"""How long a service runs nowhere before that is a finding. A fail-over takes less."""
HAND_OVER_MS = 1000
"""How long a node that stops keeps its leaderships while it waits for its services."""


class ServiceHost(Protocol):
    """The processes of one node. No call blocks."""

    def report(self) -> ServiceReport:
        """Returns the services in the node's files, and which `one_of` services it holds."""

    def grant(self, names: Collection[str], until: int) -> None:
        """Runs these `one_of` services and no others, until a monotonic time in ms."""

    def on_cluster_ready(self) -> None:
        """Notes that the node is registered, and knows a controller."""

    def copies(self, *, include_output: bool) -> list[messages.ServiceCopy]:
        """Returns the state of each service that this node runs or may run."""

    def restart(self, name: str) -> bool:
        """Ends and starts a service. Returns False if it does not run on this node."""

    def failing(self) -> list[FailingService]:
        """Returns the services that keep ending, or whose last scheduled run has failed."""

    def waiting(self) -> dict[str, int]:
        """Returns the services with a bridge that cannot work, and for how many seconds it has tried."""

    def wrong_file(self) -> str:
        """Returns the node's file if its last reload was refused, else nothing."""


class ServiceDirectory:
    """One node's view of all services.

    Attributes:
        host: runs this node's services; None for a node that cannot have any.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        peers: PeerConnections,
        *,
        reply: SendReply,
        hand_over: Callable[[], None],
    ) -> None:
        """
        Args:
            hand_over: asks the controller to move this node's leaderships.
        """
        self.host: ServiceHost | None = None
        self._settings = settings
        self._quorum = quorum
        self._peers = peers
        self._reply = reply
        self._hand_over = hand_over
        self._reports: dict[str, ServiceReport] = {}
        """Each node's last report, also of nodes that are down. Empty until some node has a service."""
        self._incarnations: dict[str, int] = {}
        self._sent: dict[tuple[str, type], tuple[ServiceReport | ServiceGrant, int]] = {}
        self._available_since: dict[tuple[str, int], int] = {}
        self._present_until: dict[str, int] = {}
        self._unwanted_since: dict[str, int] = {}
        self._plan: dict[str, str] | None = None
        self._stopped_since: dict[str, int] = {}
        self._started_at: int | None = None
        self._hand_over_at: int | None = None
        self._granted: Collection[str] = ()
        self._granted_at = 0
        self._lease_allowance = 0

    # Messages ---

    def on_message(self, sender: str, incarnation: int, message: ServiceReport | ServiceGrant, now: int) -> None:
        """Takes another node's report, or the controller's grant."""
        if isinstance(message, ServiceReport):
            self._reports[sender] = message
            self._incarnations[sender] = incarnation
        elif sender == self._quorum.leader:
            self._granted = message.services
            self._granted_at = now
            self._set_lease()

    def _set_lease(self) -> None:
        self._lease_allowance = self._peers.allowance
        if self.host is not None:
            self.host.grant(self._granted, self._lease_end)

    @property
    def _lease_end(self) -> int:
        return self._granted_at + LEASE_MS + self._lease_allowance

    def on_tick(self, now: int) -> None:
        """Sends this node's report and the controller's grants, if they have changed or are due."""
        if self._started_at is None:
            self._started_at = now
        if self.host is None:
            return
        node = self._settings.node
        if self._granted and now < self._lease_end and self._lease_allowance != self._peers.allowance:
            self._set_lease()  # the next grant may be two pauses away
        own = self.host.report()
        if not (own.services or self._reports):
            return
        self.on_message(node, self._settings.incarnation, own, now)
        for peer in self._peers.alive():
            self._send(peer, own, now)
        if self._is_up(node) and self._quorum.leader is not None:
            self.host.on_cluster_ready()
        if own.is_leaving:
            self._leave(now)
        present = self._present(now)
        available = self._available(present, now)
        if not self._quorum.is_controller:
            self._plan = None
        elif self._plan is not None or self._has_heard_enough(now - self._started_at):
            self._grant(present, available, now)

    def _send(self, node: str, message: ServiceReport | ServiceGrant, now: int) -> None:
        last = self._sent.get((node, type(message)))
        if last is not None and last[0] == message and now < last[1] + REPEAT_MS:
            return
        self._sent[node, type(message)] = (message, now)
        if node == self._settings.node:
            self.on_message(node, self._settings.incarnation, message, now)
        else:
            self._peers.send(node, message)

    def _leave(self, now: int) -> None:
        if self._hand_over_at is None:
            self._hand_over_at = now + HAND_OVER_MS
        elif now >= self._hand_over_at:
            self._hand_over_at = now + HAND_OVER_MS
            self._hand_over()

    def is_leaving(self, node: str) -> bool:
        """Returns whether a node waits for its services to stop, and should get no leaderships back."""
        return self._is_up(node) and self._reports[node].is_leaving

    # The controller ---

    def _is_up(self, node: str) -> bool:
        """Returns whether a node is up, and its report is of the incarnation that is."""
        state = self._quorum.cluster_state
        return state.is_up(node) and state.nodes[node].incarnation == self._incarnations.get(node)

    def _present(self, now: int) -> list[str]:
        """Returns the nodes that are up, or have only just fallen silent."""
        for node in self._reports:
            if self._is_up(node):
                self._present_until[node] = now + HICCUP_MS + self._peers.allowance
            elif self._quorum.cluster_state.fenced.get(node) != "silent":
                self._present_until.pop(node, None)
        return sorted(node for node, until in self._present_until.items() if now < until)

    def _available(self, present: Sequence[str], now: int) -> dict[str, int]:
        """Returns the nodes that can take services, each with the time since which it can."""
        drained = self._quorum.cluster_state.drained
        starts = [
            (node, self._incarnations[node])
            for node in present
            if node not in drained and not self._reports[node].is_leaving
        ]
        self._available_since = {start: self._available_since.get(start, now) for start in starts}
        return {node: since for (node, _), since in self._available_since.items()}

    def _has_heard_enough(self, uptime: int) -> bool:
        """Returns whether a new controller knows of every copy that a node which is up may run."""
        state = self._quorum.cluster_state
        if uptime < START_MS:
            return all(map(self._is_up, (self._settings.node, *self._settings.peers)))
        older = {node for node, level in self._peers.feature_levels().items() if level < SERVICES_LEVEL}
        return all(self._is_up(node) for node in state.nodes if state.is_up(node) and node not in older)

    def _grant(self, present: Sequence[str], available: dict[str, int], now: int) -> None:
        holders: dict[str, list[str]] = {}
        for node in present:
            for name in self._reports[node].held:
                holders.setdefault(name, []).append(node)
        if self._plan is None:
            self._plan = {name: nodes[0] for name, nodes in holders.items()}
        candidates, stand_ins = find_candidates({node: self._reports[node] for node in available})
        self._unwanted_since = {name: self._unwanted_since.get(name, now) for name in stand_ins}
        for name, since in self._unwanted_since.items():
            if name in holders or now - since >= STAND_IN_MS:
                candidates[name] = stand_ins[name]
        settled = [node for node, since in available.items() if now - since >= SETTLE_MS]
        self._plan = place(candidates, self._plan, settled)
        granted: dict[str, list[str]] = {}
        for name, node in sorted(self._plan.items()):
            if node in holders.get(name, [node]):
                granted.setdefault(node, []).append(name)
        for node in (self._settings.node, *self._peers.alive()):
            self._send(node, ServiceGrant(services=granted.get(node, [])), now)

    # Findings ---

    def facts(self, now: int, *, has_controller: bool) -> ServiceFacts:
        """Returns what is wrong with services. Call it regularly, since it measures for how long."""
        if self.host is None:
            return ServiceFacts()
        state = self._quorum.cluster_state
        live = {self._settings.node, *self._peers.alive()}
        if has_controller:
            live.update(filter(state.is_up, state.nodes))
        stopped = {}
        if self._is_up(self._settings.node):  # or else it knows too little of the others
            stopped = {service.name: service for service in self._stopped(live)}
        self._stopped_since = {name: self._stopped_since.get(name, now) for name in stopped}
        return ServiceFacts(
            failing=self.host.failing(),
            waiting=self.host.waiting(),
            stopped=[stopped[name] for name, since in sorted(self._stopped_since.items()) if now - since >= GRACE_MS],
            files={node: self._reports[node].services for node in sorted(live) if node in self._reports},
            wrong_file=self.host.wrong_file(),
            available=[node for node in sorted(live) if node not in state.drained],
        )

    def _declared(self, live: Collection[str]) -> Iterator[DeclaredService]:
        """Yields all entries. The cluster's file of a node that is down may be out of date, so it does not count."""
        for node, report in sorted(self._reports.items()):
            if node in live:
                yield from report.services
            elif node in self._quorum.cluster_state.nodes:
                yield from (service for service in report.services if not service.is_shared)

    def _stopped(self, live: Collection[str]) -> Iterator[DeclaredService]:
        running: set[str] = set()
        for node, report in self._reports.items():
            if node in live:
                running.update(report.held)
                running.update(each.name for each in report.services if not each.one_of and node in each.nodes)
        for service in self._declared(live):
            # Several nodes may each have a service of the same name in their own files.
            is_running = service.name in running if service.is_shared else service.nodes[0] in live
            if not is_running:
                yield service

    # Requests ---

    def describe(self, to: RequestContext, request: messages.DescribeServices, _now: int, _wall: int) -> None:
        """Answers with this node's copies, and with the names of the other nodes' services."""
        copies: Sequence[messages.ServiceCopy] = ()
        if self.host is not None:
            copies = self.host.copies(include_output=request.include_output)
        others: dict[str, list[str]] = {}
        for service in self._declared([self._settings.node]):
            for node in service.nodes:
                if node != self._settings.node:
                    others.setdefault(node, []).append(service.name)
        wanted = [copy for copy in copies if request.name in ("", copy.name)]
        self._reply(to, messages.DescribeServicesReply(node=self._settings.node, services=wanted, others=others))

    def restart(self, to: RequestContext, request: messages.RestartService, _now: int, _wall: int) -> None:
        """Has this node's copy of a service restarted. The request has only a name: files say what runs."""
        restarted = self.host is not None and self.host.restart(request.name)
        self._reply(to, messages.RestartServiceReply(restarted=restarted))
