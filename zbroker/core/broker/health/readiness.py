"""Explains to an operator what a node waits for, and tells clients which nodes are alive.

A node that cannot join its cluster, or finds no controller, would otherwise seem to hang. This module words the cause
and the remedy for its log, its findings and its errors. It only reads state. A node's *handshake* is the message that
it keeps sending to the others, and the *founder* is the voter that creates a new cluster.
"""

from __future__ import annotations

from zbroker.base.text import command_line
from zbroker.base.units import Address
from zbroker.core.broker.cluster.node_identity import NodeIdentity, name_taken_error
from zbroker.core.broker.cluster.peer_connections import SILENT_MS, PeerConnections
from zbroker.core.broker.interfaces import KEY_ADVICE, BrokerSettings, PeerTransport
from zbroker.core.metadata.bootstrap import ClusterBootstrap
from zbroker.core.metadata.health.node_checks import RUNS_OLD_VERSION, WRONG_ADDRESS
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.raft import restart_check

QUORUM_LOSS_ADVICE_MS = 10_000
"""How long a node waits for a majority of the voters before it explains how to continue without one."""


class Readiness:
    """What one node waits for.

    Attributes:
        controller_changed_at: when this node last learned of a new controller; ms, monotonic.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        formation: ClusterBootstrap,
        quorum: MetadataQuorum,
        peers: PeerConnections,
        peer_transport: PeerTransport,
        identity: NodeIdentity,
    ) -> None:
        self.controller_changed_at = 0
        self._settings = settings
        self._formation = formation
        self._quorum = quorum
        self._peers = peers
        self._peer_transport = peer_transport
        self._identity = identity

    def waiting_for(self, waited: int) -> str:
        """What a node that does not serve yet waits for.

        Args:
            waited: how long it has waited, ms.
        """
        conflict = self._identity.name_conflict
        if conflict is not None:
            return f"its name: {name_taken_error(self._settings, conflict)}"
        node, disk = self._settings.node, self._settings.disk_id
        if self._formation.state == "loading":
            return "its disk"
        if self._formation.identity is None:
            return f"{self._waiting_for_cluster()}; the data folder of {node} is new, and has no records"
        if self._quorum.cluster_state.voters.get(node, disk) != disk:
            return (
                f"its replacement: this data folder is new, and the voter {node} had another. If the old folder still "
                f"exists, start {node} with it as its `data:`; if it is permanently lost, `zbroker cluster "
                f"replace-voter {node}` gives the vote to the new folder"
            )
        if self.live_controller() is None:
            return self._waiting_for_controller(waited)
        known = self._quorum.cluster_state.nodes.get(node)
        replaced = self._quorum.cluster_state.replacing_voter == node
        if known is not None and known.disk_id != disk and not replaced:
            return (
                f"its place: {node} was at {known.host}:{known.port} until a moment ago, on another data folder. This "
                "node takes its place if it is not back within half a minute"
            )
        return "its logs and the controller"

    def _waiting_for_cluster(self) -> str:
        """What keeps the node from forming or joining a cluster."""
        formation = self._formation
        missing = [
            f"{problem} ({self._connection_problem(voter)})" if voter in formation.unheard_voters else problem
            for voter, problem in formation.obstacles.items()
        ]
        if missing:
            return "; ".join(missing)
        founder = formation.bootstrap_node
        handshake = self._peers.handshakes.get(founder)
        findings = [] if handshake is None else handshake.findings
        reason = next((finding.sentence for finding in findings if finding.code == "waiting"), "")
        return f"{founder}, which forms the cluster" + (f" ({reason})" if reason else "")

    def _connection_problem(self, node: str) -> str:
        """Why a node cannot be reached."""
        if node in self._peers.identity_conflicts.too_old:
            return f"it {RUNS_OLD_VERSION}"
        of_peers = (finding for handshake in self._peers.handshakes.values() for finding in handshake.findings)
        for finding in (*self._peers.findings, *of_peers):
            if (finding.code, finding.subject) == (WRONG_ADDRESS, node):
                return finding.sentence
        return self._peer_transport.connection_problem(node) or "nothing has come back yet"

    def live_controller(self) -> str | None:
        """The controller, if it is alive. The quorum may still name one whose process is gone."""
        leader = self._quorum.leader
        is_alive = leader == self._settings.node or leader in self._peers.alive()
        return leader if is_alive else None

    def controller_for_clients(self) -> str | None:
        """Returns the controller that clients are told of.

        A client takes the cluster for rolled back if a node keeps calling itself the controller with old metadata. So
        a deposed controller must stop that after an election timeout, however long its allowance lets it lead.
        """
        return None if self._quorum.leads_by_allowance else self.live_controller()

    def is_alive(self, node: str, now: int) -> bool:
        """Whether clients are told that a node is up.

        Clients believe this if there is a controller, and take a node that is up and unreachable for a wrong address.
        But the metadata call a dead node up until it is fenced, which takes a new controller a session timeout. So a
        node that is not heard here counts as up only once the controller has had the time to fence it.
        """
        if not self._quorum.cluster_state.is_up(node):
            return False
        peer = self._peers.by_name.get(node)
        if peer is None or (peer.linked and peer.silence < SILENT_MS) or self.live_controller() is None:
            return True
        session_timeout = self._settings.session_timeout + self._peers.allowance
        return min(now - self.controller_changed_at, peer.silence - SILENT_MS) > 2 * session_timeout

    def _waiting_for_controller(self, waited: int) -> str:
        """Why there is no controller, as far as this node knows."""
        settings, answering = self._settings, self._peers.alive()
        heard = ", ".join(answering) or "nobody"
        voters = sorted(self._quorum.voter_set.voters)
        if not voters:
            return (
                "a controller, which requires a majority of the voters; this node's disk is new, and will hear from "
                f"the controller who votes; it hears {heard}"
            )
        wanted = f"a controller, which requires a majority of the voters ({', '.join(voters)}); it hears {heard}"
        unnamed = [voter for voter in voters if voter not in (*settings.peers, settings.node)]
        if unnamed:
            wanted += f". This node's file does not name {', '.join(unnamed)}: start it with a file that does"
        missing = self._quorum.voter_set.missing(answering)
        silent = [node for node in missing if node in settings.peers and node not in answering]
        if silent:
            wanted += f" ({'; '.join(f'{node}: {self._connection_problem(node)}' for node in silent)})"
        election = self._quorum.voter.election
        if not missing and election is not None and election.restart_check is not None:
            return f"{wanted}; after an unclean stop it waits up to {restart_check.WAIT_MS // 1000} s for all voters"
        if waited < QUORUM_LOSS_ADVICE_MS or not missing:
            return wanted
        sentence, command = self.quorum_loss_advice()
        return f"{wanted}; {sentence}" + (f": `{command}`" if command else "")

    def quorum_loss_advice(self) -> tuple[str, str]:
        """What to do if a majority of the voters does not answer, and the command if there is one."""
        settings = self._settings
        if self._peers.identity_conflicts.too_old:
            return "upgrade the other nodes too", ""
        if any(self._peer_transport.connection_problem(node).endswith(KEY_ADVICE) for node in settings.peers):
            return "give all nodes the same key file, and restart the nodes that had a different key", ""
        if settings.node not in self._quorum.voter_set.reachable(()):
            # Only a voter can continue without them, and it gives that advice itself.
            return "start the others with the data folders that they had", ""
        advice = (
            "start the other nodes with their old data folders. If those folders are permanently lost, or refused as "
            "older copies, this node can continue without them"
        )
        place = Address(*(settings.advertised or (settings.host, settings.port)))
        return advice, command_line("cluster accept-loss", servers=place)
