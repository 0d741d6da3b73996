"""Tracks which services run on which nodes, and as the controller, chooses the node for each `one_of` service.

Services are declared in the nodes' configuration files, and the metadata have only the names of those that an operator
has stopped. So each node sends all others a `ServiceReport`: the services in its files, and those that it *holds*,
which means that it runs, starts or still stops them. A new controller thus knows what runs where, and leaves it there.
Every node also derives the findings about services from the reports.

The controller keeps sending each node a `ServiceGrant`, the list of the `one_of` services that it should run. A node
whose grants cease ends these services by itself (`Lease`). A service that moves is granted to its new node only once
the old node has reported its end, or is taken for dead.

A cluster without services sends neither message. Never starts a process: a `ServiceHost` does.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Protocol

from msgspec.structs import replace

from zbroker.base.service_reports import Wait
from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.interfaces import BrokerSettings, RequestContext, SendReply
from zbroker.core.broker.services.failures import Failures
from zbroker.core.broker.services.lease import LEASE_MS, Lease
from zbroker.core.broker.services.placement import avoid_failures, find_candidates, place
from zbroker.core.metadata.health.service_checks import FailingService, ServiceFacts
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.records import ServiceStopped
from zbroker.protocol import messages
from zbroker.protocol.peer_messages import DeclaredService, ReadIndex, ServiceGrant, ServiceReport

REPEAT_MS = 1000
"""How often an unchanged report or grant is sent again."""
CONFIRM_MS = 500
"""How often a node with `one_of` services has the controller confirmed."""
JOIN_MS = 5000
"""How long a node that starts waits for the cluster to say which services are stopped. Then its own log decides."""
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

    def grant(self, names: Collection[str], until: int, start_until: int) -> None:
        """Runs these `one_of` services and no others until a monotonic time in ms. Starts none after `start_until`."""

    def set_stopped(self, names: Collection[str]) -> None:
        """Ends these services, and lets all others run. No service starts before the first call."""

    def on_cluster_ready(self) -> None:
        """Notes that the node is registered, and knows a controller."""

    def copies(self, *, include_output: bool) -> list[messages.ServiceCopy]:
        """Returns the state of each service that this node runs or may run."""

    def restart(self, name: str) -> bool:
        """Ends and starts a service. Returns False if it does not run on this node."""

    def failing(self) -> list[FailingService]:
        """Returns the services that keep ending, or whose last scheduled run has failed."""

    def waiting(self) -> dict[str, dict[str, Wait]]:
        """Returns the services with bridges that cannot work, and the wait of each such bridge."""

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
        channel: ControllerChannel,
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
        self._channel = channel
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
        self._placed_at: dict[tuple[str, str], int] = {}
        self._nowhere_since: dict[str, int] = {}
        self._started_at: int | None = None
        self._hand_over_at: int | None = None
        self._lease = Lease()
        self._confirm_at: int | None = 0
        """When to ask for the next confirmation; None while a question is open."""
        self._failures = Failures()
        self._join_by: int | None = None
        self._stops: tuple[str, ...] | None = None
        """The stopped services, once the host has been told."""

    # Messages ---

    def on_message(self, sender: str, incarnation: int, message: ServiceReport | ServiceGrant, now: int) -> None:
        """Takes another node's report, or the controller's grant."""
        if isinstance(message, ServiceReport):
            self._reports[sender] = message
            self._incarnations[sender] = incarnation
        elif sender == self._quorum.leader:
            self._lease.on_grant(message.services, now, self._peers.allowance)
            self._pass_lease_on()

    def on_tick(self, now: int) -> None:
        """Sends this node's report and the controller's grants, if they have changed or are due."""
        if self._started_at is None:
            self._started_at = now
        if self.host is None:
            return
        node = self._settings.node
        self._apply_stops(self.host, now)
        own = self.host.report()
        if not (own.services or self._reports):
            return
        if any(service.one_of for service in own.services):
            self._keep_lease(now)
        self._note_failures(self.host, own.services)
        with_outcomes = replace(own, outcomes=self._failures.outcomes, started=self._failures.started)
        self.on_message(node, self._settings.incarnation, with_outcomes, now)
        for peer in self._peers.alive():
            self._send(peer, with_outcomes, now)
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

    # This node's copies ---

    def _pass_lease_on(self) -> None:
        if self.host is not None:
            self.host.grant(self._lease.services, self._lease.until, self._lease.start_until)

    def _keep_lease(self, now: int) -> None:
        until = self._lease.until
        self._lease.set_allowance(self._peers.allowance, now)
        if self._lease.until != until:
            self._pass_lease_on()

        def on_result(result: ControllerResult) -> None:
            self._confirm_at = now + CONFIRM_MS
            if result.error is None:
                self._lease.on_confirmed(now)

        if list(self._quorum.voter_set.voters) == [self._settings.node]:
            self._lease.on_confirmed(now)  # an only voter stays the controller, even if its disk stalls
        elif self._confirm_at is not None and now >= self._confirm_at:
            self._confirm_at = None
            self._channel.ask(ReadIndex(), on_result, now, timeout=LEASE_MS)

    def _apply_stops(self, host: ServiceHost, now: int) -> None:
        names = self._known_stops(now)
        if names is not None and names != self._stops:
            self._stops = names
            host.set_stopped(names)

    def _known_stops(self, now: int) -> tuple[str, ...] | None:
        """Returns the stopped services; None while a node that starts is about to learn them."""
        state = self._quorum.cluster_state
        registration = state.nodes.get(self._settings.node)
        if registration is not None and registration.incarnation == self._settings.incarnation:
            return state.stopped_services
        has_log = bool(self._peers.cluster)  # a node that has never joined a cluster opens none
        if has_log and self._quorum.state in ("opening", "reading"):
            return None
        if self._join_by is None:
            self._join_by = now + JOIN_MS
        if now < self._join_by:
            return None
        names = state.stopped_services
        for record in self._quorum.unapplied.records():  # only a controller could say which are committed
            if isinstance(record, ServiceStopped):
                names = record.applied_to(names)
        return names

    def _is_stopped(self, name: str) -> bool:
        return name in (self._stops or ())

    def _note_failures(self, host: ServiceHost, services: Sequence[DeclaredService]) -> None:
        steady: set[str] = set()
        started: set[str] = set()
        for peer in self._reports.keys() & self._peers.alive():
            report = self._reports[peer]
            steady.update(name for name, outcome in report.outcomes.items() if outcome == "steady")
            started.update(report.started)
        digests = {each.name: each.digest for each in services if each.one_of and not self._is_stopped(each.name)}
        self._failures.update(digests, host.copies(include_output=False), host.failing(), steady, started)

    def copies(self, *, include_output: bool) -> list[messages.ServiceCopy]:
        """Returns the state of each service that this node runs or may run."""
        if self.host is None:
            return []
        held = self.host.report().held
        copies = self.host.copies(include_output=include_output)
        for copy in copies:
            if self._is_stopped(copy.name):
                copy.stop = "stopping" if copy.name in held else "stopped"
        return copies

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
        return all(self._is_up(node) for node in state.nodes if state.is_up(node))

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
        self._plan = place(self._narrow(candidates, self._plan, now), self._plan, settled)
        granted: dict[str, list[str]] = {}
        for name, node in sorted(self._plan.items()):
            if node in holders.get(name, [node]):
                granted.setdefault(node, []).append(name)
        for node in (self._settings.node, *self._peers.alive()):
            self._send(node, ServiceGrant(services=granted.get(node, [])), now)

    def _narrow(self, candidates: dict[str, list[str]], plan: dict[str, str], now: int) -> dict[str, list[str]]:
        """Returns the candidates without stopped services, and without the nodes that a service should avoid."""
        self._placed_at = {placed: self._placed_at.get(placed, now) for placed in plan.items()}
        stayed = {name: now - since for (name, _), since in self._placed_at.items()}
        narrowed = {}
        for name, nodes in candidates.items():
            if not self._is_stopped(name):
                outcomes = {node: self._reports[node].outcomes.get(name) for node in nodes}
                narrowed[name] = avoid_failures(outcomes, plan.get(name), stayed.get(name, 0))
        return narrowed

    # Findings ---

    def facts(self, now: int, *, has_controller: bool) -> ServiceFacts:
        """Returns what is wrong with services. Call it regularly, since it measures for how long."""
        if self.host is None:
            return ServiceFacts()
        state = self._quorum.cluster_state
        heard = {self._settings.node, *self._peers.alive()}
        live = set(heard)
        if has_controller:
            live.update(filter(state.is_up, state.nodes))
        stopped = {}
        if self._is_up(self._settings.node):  # or else it knows too little of the others
            unseen = self._unseen(heard, has_controller=has_controller)
            stopped = {each.name: each for each in self._running_nowhere(live) if not _may_run_on(each, unseen)}
        self._nowhere_since = {name: self._nowhere_since.get(name, now) for name in stopped}
        failing = self.host.failing()
        failing_names = {failure.name for failure in failing}
        reports = {node: self._reports[node] for node in sorted(live) if node in self._reports}
        return ServiceFacts(
            failing=failing,
            failed=[failure for name, failure in self._failures.unresolved.items() if name not in failing_names],
            waiting=self.host.waiting(),
            stopped=[stopped[name] for name, since in sorted(self._nowhere_since.items()) if now - since >= GRACE_MS],
            files={node: report.services for node, report in reports.items()},
            contents={node: report.contents for node, report in reports.items()},
            outdated={node: report.outdated for node, report in reports.items()},
            wrong_file=self.host.wrong_file(),
            available=[node for node in sorted(live) if node not in state.drained],
            stopped_by_owner=self._stops or (),
        )

    def _unseen(self, heard: set[str], *, has_controller: bool) -> set[str]:
        """Returns the nodes that may run services without this node's knowing.

        Only a controller can say that a node is down. Without one, it may be this node that is cut off.
        """
        state = self._quorum.cluster_state
        unheard = state.nodes.keys() - heard
        return set(filter(state.is_up, unheard)) if has_controller else unheard

    def _declared(self, live: Collection[str]) -> Iterator[DeclaredService]:
        """Yields all entries. The cluster's file of a node that is down may be out of date, so it does not count."""
        for node, report in sorted(self._reports.items()):
            if node in live:
                yield from report.services
            elif node in self._quorum.cluster_state.nodes:
                yield from (service for service in report.services if not service.is_shared)

    def _running_nowhere(self, live: Collection[str]) -> Iterator[DeclaredService]:
        running: set[str] = set()
        for node, report in self._reports.items():
            if node in live:
                running.update(report.held)
                running.update(each.name for each in report.services if not each.one_of and node in each.nodes)
        for service in self._declared(live):
            # Several nodes may each have a service of the same name in their own files.
            is_running = service.name in running if service.is_shared else service.nodes[0] in live
            if not (is_running or self._is_stopped(service.name)):
                yield service

    # Requests ---

    def describe(self, to: RequestContext, request: messages.DescribeServices, now: int, _wall: int) -> None:
        """Answers with this node's copies, and with the names of the other nodes' services."""
        if self.host is not None:
            self._apply_stops(self.host, now)  # a client sees its own change before the next tick
        copies = self.copies(include_output=request.include_output)
        others: dict[str, list[str]] = {}
        for service in self._declared([self._settings.node]):
            for node in service.nodes:
                if node != self._settings.node:
                    others.setdefault(node, []).append(service.name)
        wanted = [copy for copy in copies if request.name in ("", copy.name)]
        reply = messages.DescribeServicesReply(node=self._settings.node, services=wanted, others=others)
        reply.stopped = list(self._quorum.cluster_state.stopped_services)
        self._reply(to, reply)

    def restart(self, to: RequestContext, request: messages.RestartService, _now: int, _wall: int) -> None:
        """Has this node's copy of a service restarted. The request has only a name: files say what runs."""
        restarted = self.host is not None and self.host.restart(request.name)
        self._reply(to, messages.RestartServiceReply(restarted=restarted))


def _may_run_on(service: DeclaredService, nodes: set[str]) -> bool:
    """Returns whether one of some nodes may run a service. Any node may stand in for a shared `one_of` service."""
    return bool(nodes) if service.one_of and service.is_shared else not nodes.isdisjoint(service.nodes)
