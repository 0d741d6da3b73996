"""Carries the messages between this node and the other nodes, its *peers*, and knows which of them are alive.

Nodes introduce themselves by a *handshake*, a message with the sender's disk, address and versions. It is repeated for
as long as they run, and also carries the sender's findings and measurements. Two nodes are *linked* once each knows the
other's incarnation, and only then do they send each other the messages of replication and elections.

ZeroMQ reconnects by itself, and may deliver a message long after it was sent. An acknowledgement from before a crash
must not count for the restarted node, which may have lost those records. So every message has an *envelope* with the
cluster and both incarnations. A message is accepted only from the incarnation in the peer's handshake, and only if it
is addressed to this incarnation and this cluster. Anything else is dropped and counted. This module acts on handshakes
and on reports of a duplicate name. The broker gets all accepted messages except these reports.

A rolled-back disk, such as a data folder restored from a copy, has forgotten votes and records, so its node's messages
are ignored. This node's metadata log shows the rollback (see `core.metadata.rollback_protection`), so no link opens
before that log is read.

========= ======================================== ========= =======================================================
a peer is on                                       next      effect
========= ======================================== ========= =======================================================
unknown   its handshake                            greeted   a handshake goes back, unless it knows this incarnation
greeted   a handshake that names this incarnation  linked    messages go out
linked    a handshake of another incarnation       greeted   `on_linked` is called
any       a handshake of a version before 0.28     same      dropped; the finding `not_upgraded` names the peer
any       a handshake of an earlier incarnation on same      dropped
          the same disk
any       a handshake of another incarnation, on a same      dropped; it is told the token that its disk lacks
          rolled-back disk
linked    a handshake of another incarnation,      same      dropped, and the sender is told that its name is taken;
          while the linked one is alive                      unless the metadata show the sender on the node's disk,
                                                             or only the sender belongs to a cluster
========= ======================================== ========= =======================================================

Handshakes go out every `HANDSHAKE_MS` until the peer is linked and heard, then every `LINKED_HANDSHAKE_MS`, in case the
peer has lost one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Sequence
from typing import Literal

import msgspec

from zbroker.core.broker.cluster.identity_conflicts import IdentityConflicts
from zbroker.core.broker.cluster.node_identity import NodeIdentity
from zbroker.core.broker.interfaces import BrokerSettings, PeerLane, PeerTransport
from zbroker.core.metadata.rollback_protection import is_rolled_back
from zbroker.errors import ZBrokerError
from zbroker.protocol import peer_messages
from zbroker.protocol.batch import Buffer
from zbroker.protocol.features import MIN_LEVEL, is_too_old, level_of
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import Finding
from zbroker.protocol.peer_messages import (
    METADATA_TOPIC_ID,
    AppendEntries,
    BootstrapCluster,
    DiskReport,
    Envelope,
    Handshake,
    InstallSnapshot,
    NameInUse,
    Peer,
    Speeds,
)

HANDSHAKE_MS = 100
LINKED_HANDSHAKE_MS = 2000
ALIVE_MS = 500
"""How long after its last message a peer counts as alive, unless its port refuses."""
SILENT_MS = 2500
"""How long after its last message or handshake a peer counts as silent: longer than between two handshakes."""
TICK_MAX_MS = 500
"""How much silence counts between two ticks: in a longer pause this node itself did not run."""

_ALWAYS_DATA = (
    InstallSnapshot,
    peer_messages.Bundle,
    peer_messages.QueueRead,
    peer_messages.QueueReadReply,
    peer_messages.LinkProbe,
)

Received = tuple[str, int, Peer, Sequence[Frame]]


class PeerConnection(msgspec.Struct):
    """One peer.

    Attributes:
        incarnation: from its handshake, 0 before the first.
        handshake: its last handshake.
        cluster: its cluster's id, empty where it has none.
        knows_this_incarnation: it knows this node's incarnation.
        refuses_connections: its port refused this node's last connect.
        has_ended: its port has refused a connect since its last handshake, so it is not merely slow.
        heard_at: when it last sent anything but a handshake; ms, monotonic.
        silence: since its last message or handshake; ms in which this node ran.
        handshake_at: when it was last sent a handshake; ms, monotonic.
    """

    incarnation: int = 0
    handshake: Handshake | None = None
    cluster: str = ""
    knows_this_incarnation: bool = False
    refuses_connections: bool = False
    has_ended: bool = False
    heard_at: int = -1_000_000
    silence: int = 0
    handshake_at: int = -1_000_000

    @property
    def linked(self) -> bool:
        """Whether both know each other's incarnation."""
        return self.incarnation != 0 and self.knows_this_incarnation


class PeerConnections:
    """All links of one node. See the module.

    Attributes:
        cluster: this node's cluster id, empty before it has one.
        lacks_first_voters: this disk does not know the initial voters.
        is_open: messages are sent and accepted.
        allowance: ms that every wait for a peer is longer at present; see `pauses`.
        only_paused: the node whose pauses alone cause the allowance, if there is such a node.
        dropped: what was dropped, by reason.
        findings: what this node finds wrong with itself, for the others to know.
        late_drops: see `Handshake`.
        late_causes: see `Handshake`.
        late_totals: see `Handshake`.
        lacking_bytes: see `Handshake`.
        erased: see `Handshake`.
        unserved_views: see `Handshake`.
        speeds: see `Handshake`.
        disk: see `Handshake`.
        topic_count: how many the cluster has, -1 before that is known; for nodes of other clusters to know.
        identity_conflicts: nodes with a duplicate name, a wrong address or another cluster.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        peer_transport: PeerTransport,
        *,
        on_linked: Callable[[str], None],
        identity: Callable[[], NodeIdentity],
        wall: Callable[[int], int | None] = lambda _now: None,
    ) -> None:
        """
        Args:
            on_linked: called with a peer's name when it is linked, or has a new incarnation.
            identity: what is known of this node's disk and name, and of other disks; asked once this is open.
            wall: returns the wall time at a monotonic time.
        """
        self.is_open = False
        self.allowance = 0
        self.only_paused: str | None = None
        self.cluster = ""
        self.lacks_first_voters = True
        self.dropped: Counter[str] = Counter()
        self.findings: list[Finding] = []
        self.late_drops: dict[str, list[int]] = {}
        self.late_causes: dict[str, str] = {}
        self.late_totals: dict[str, int] = {}
        self.unserved_views: list[str] = []
        self.lacking_bytes: dict[str, int] = {}
        self.speeds: Speeds | None = None
        self.disk: DiskReport | None = None
        self.erased: dict[str, str] = {}
        self.topic_count = -1
        self.by_name: dict[str, PeerConnection] = {name: PeerConnection() for name in settings.peers}
        self._settings = settings
        self._peer_transport = peer_transport
        self._on_linked = on_linked
        self._identity = identity
        self._wall = wall
        self.identity_conflicts = IdentityConflicts(peer_transport, self._encode_envelope)
        self._now = self._ticked_at = 0
        self._envelopes: dict[str, tuple[int, str, bytes]] = {}

    def open(self, now: int) -> None:
        """Begins to send and accept messages. Call it once this node has read its metadata log."""
        self.is_open = True
        self._now = now
        self.handshake_all()

    # Sending ---

    def send(self, node: str, message: Peer, batches: Sequence[Buffer] = (), is_bulk: bool = False) -> None:
        """Sends to a peer that is linked; to others, and where the link has no room, it is lost.

        Records and snapshots have a lane of their own, so that no heartbeat waits behind them. So has bulk.
        """
        peer = self.by_name.get(node)
        if peer is None or not peer.linked:
            self.dropped["not_linked"] += 1
            return
        level = peer.handshake.feature_level if peer.handshake else 0
        if level < self._settings.feature_level and level_of(message) > level:
            self.dropped["other_version"] += 1  # it was started with an older version after the level had risen
            return
        has_records = isinstance(message, AppendEntries) and message.topic_id != METADATA_TOPIC_ID
        is_data = has_records or isinstance(message, _ALWAYS_DATA)
        lane: PeerLane = "bulk" if is_bulk else "data" if is_data else "control"
        self._peer_transport.send(node, lane, [self._envelope(node, peer), peer_messages.encode(message), *batches])

    def _envelope(self, node: str, peer: PeerConnection) -> bytes:
        known = self._envelopes.get(node)
        if known is None or known[:2] != (peer.incarnation, self.cluster):
            known = self._envelopes[node] = (peer.incarnation, self.cluster, self._encode_envelope(peer.incarnation))
        return known[2]

    def _encode_envelope(self, to: int) -> bytes:
        """What precedes each message to one incarnation of a node."""
        settings = self._settings
        return peer_messages.encode(
            Envelope(peer_messages.PEER_VERSION, self.cluster, settings.node, settings.incarnation, to)
        )

    def _send_handshake(self, node: str, peer: PeerConnection) -> None:
        peer.handshake_at = self._now
        settings, identity = self._settings, self._identity()
        known = None if peer.handshake is None else identity.known_token(peer.handshake.disk_id)
        handshake = Handshake(
            disk_id=settings.disk_id, peer_incarnation=peer.incarnation, hears_peer=self._is_alive(peer),
            disk_tokens=list(identity.tokens), peer_disk_token=known or 0,
            peer_votes_alone=identity.is_only_voter(node), voters=list(settings.voters),
            disk_is_empty=self.lacks_first_voters, host=settings.host, port=settings.port,
            software=settings.software, feature_level=settings.feature_level, findings=self.findings,
            late_drops=self.late_drops, late_causes=self.late_causes, frame_max=settings.frame_max,
            expected_node=node, topic_count=self.topic_count, wall_time=self._wall(self._now), speeds=self.speeds,
            mqtt=settings.mqtt, lacking_bytes=self.lacking_bytes, unserved_views=self.unserved_views, disk=self.disk,
            erased=self.erased, late_totals=self.late_totals,
        )  # fmt: skip
        self._peer_transport.send(node, "control", [self._envelope(node, peer), peer_messages.encode(handshake)])

    # Receiving ---

    def receive(self, frames: Sequence[Frame], now: int) -> Received | None:
        """Returns the sender, its incarnation, the message and its batches; None if the broker is not to get it."""
        self._now = now
        if not self.is_open:
            return self._drop("too_early")
        try:
            envelope = peer_messages.decode_envelope(frames[0])
            if envelope.version != peer_messages.PEER_VERSION:
                return self._drop("other_version")
            if not envelope.to and envelope.sender in self.by_name and peer_messages.is_first_greeting(frames[1]):
                self.identity_conflicts.too_old[envelope.sender] = now
                return self._drop("other_version")
            message = peer_messages.decode(frames[1])
        except (ZBrokerError, IndexError):
            return self._drop("malformed")
        if isinstance(message, Handshake):
            is_accepted = self._on_handshake(envelope, message)
            return (envelope.sender, envelope.incarnation, message, ()) if is_accepted else None
        if isinstance(message, NameInUse):
            if envelope.to == self._settings.incarnation:
                self._identity().on_name_conflict(message)
            return None
        peer = self.by_name.get(envelope.sender)
        if peer is None:
            return self._drop("unknown_peer")
        if envelope.to != self._settings.incarnation:
            return self._drop("for_another_start")
        if envelope.incarnation != peer.incarnation:
            return self._drop("of_another_start")
        founding = isinstance(message, BootstrapCluster) and not self.cluster
        if envelope.cluster != self.cluster and not founding:
            return self._drop("of_another_cluster")
        peer.heard_at = now
        peer.silence = 0
        return envelope.sender, envelope.incarnation, message, frames[2:]

    def _drop(self, reason: str) -> Received | None:
        self.dropped[reason] += 1
        return None

    def _on_handshake(self, envelope: Envelope, handshake: Handshake) -> bool:
        name, settings, identity = envelope.sender, self._settings, self._identity()
        if envelope.cluster and self.cluster and envelope.cluster != self.cluster:
            self.dropped["of_another_cluster"] += 1
            if name in settings.peers:
                self.identity_conflicts.on_foreign_node(name, handshake, self._now)
            return False
        if handshake.expected_node in settings.peers:
            self.identity_conflicts.on_misdirected(handshake.expected_node, name, self._now)
        if name == settings.node:
            self.dropped["own_name"] += 1
            return False
        if handshake.feature_level < MIN_LEVEL or is_too_old(handshake.software):
            self.dropped["other_version"] += 1
            self.identity_conflicts.too_old[name] = self._now
            return False
        peer = self.by_name.get(name)
        if peer is None:
            peer = self.by_name[name] = PeerConnection()
        if handshake.peer_incarnation == settings.incarnation and identity.on_known_token(
            name, handshake.peer_disk_token, alone=handshake.peer_votes_alone
        ):
            self._send_handshake(name, peer)
        before = peer.handshake
        if before is not None and before.disk_id == handshake.disk_id and envelope.incarnation < peer.incarnation:
            self.dropped["of_another_start"] += 1
            return False
        is_another = envelope.incarnation != peer.incarnation
        keeps_present = is_another and self._keeps_present(name, peer, envelope, handshake)
        if not keeps_present:
            self._update_address(name, before, handshake)
        known = identity.known_token(handshake.disk_id)
        is_new = is_another or not peer.linked
        if is_new and known is not None and is_rolled_back(handshake.disk_tokens, known):
            self._refuse_rolled_back(name, peer, envelope.incarnation, handshake)
            return False
        if keeps_present and before is not None:
            self.dropped["two_of_one_name"] += 1
            self.identity_conflicts.on_duplicate(
                name, envelope.incarnation, handshake, rightful=before, silence=peer.silence,
                is_registered=identity.is_registered(name, peer.incarnation), now=self._now,
            )  # fmt: skip
            return False
        was = (peer.linked, peer.incarnation)
        if is_another:
            peer.knows_this_incarnation = False
            self.identity_conflicts.on_accepted(name, envelope.incarnation)
        peer.incarnation = envelope.incarnation
        peer.handshake, peer.cluster = handshake, envelope.cluster
        peer.refuses_connections = False
        peer.has_ended = False
        peer.silence = 0
        peer.knows_this_incarnation = peer.knows_this_incarnation or handshake.peer_incarnation == settings.incarnation
        if not peer.knows_this_incarnation or was[1] != peer.incarnation:
            self._send_handshake(name, peer)
        if (peer.linked, peer.incarnation) != was:
            self._on_linked(name)
        return True

    def _update_address(self, name: str, before: Handshake | None, handshake: Handshake) -> None:
        """Uses the address in a handshake, if the peer is not in this node's file or may have moved."""
        settings, place = self._settings, (handshake.host, handshake.port)
        if name not in settings.peers:
            if before is None or (before.host, before.port) != place:
                self._peer_transport.connect(name, *place)
        elif not handshake.hears_peer:
            self._peer_transport.try_address(name, *place, self._now)

    def _keeps_present(self, name: str, peer: PeerConnection, envelope: Envelope, other: Handshake) -> bool:
        """Whether the linked incarnation is alive, and has as good a claim to the name as the newcomer."""
        present = peer.handshake
        if present is None or not peer.linked:
            return False
        if present.disk_id == other.disk_id:
            return self._now - peer.heard_at < ALIVE_MS
        if self._identity().is_disk_of(name, other.disk_id) or (envelope.cluster and not peer.cluster):
            return False
        return self._is_alive(peer)

    def _is_alive(self, peer: PeerConnection) -> bool:
        allowance = 0 if peer.has_ended else self.allowance
        return peer.linked and not peer.refuses_connections and peer.silence < SILENT_MS + allowance

    def _refuse_rolled_back(self, name: str, peer: PeerConnection, incarnation: int, handshake: Handshake) -> None:
        """A peer's disk is rolled back. It is told which token it lacks, and the link stays as it was."""
        self.dropped["went_back"] += 1
        refused = PeerConnection(incarnation=incarnation, handshake=handshake)
        if peer.incarnation in (0, incarnation):
            peer.incarnation, peer.knows_this_incarnation, peer.handshake = 0, False, handshake
        self._send_handshake(name, refused)

    # Links and time ---

    @property
    def handshakes(self) -> dict[str, Handshake]:
        """The last greeting of each linked peer."""
        return {
            name: peer.handshake for name, peer in self.by_name.items() if peer.linked and peer.handshake is not None
        }

    def feature_levels(self) -> dict[str, int]:
        """The newest feature level that each live node knows, this one included."""
        peers = {name: self.handshakes[name].feature_level for name in self.alive()}
        return peers | {self._settings.node: self._settings.feature_level}

    def mqtt_addresses(self) -> dict[str, list[tuple[str, int]]]:
        """Returns the MQTT addresses of this node, and of every node that it has heard, even if that node has died."""
        heard = {name: list(peer.handshake.mqtt) for name, peer in self.by_name.items() if peer.handshake is not None}
        return heard | {self._settings.node: list(self._settings.mqtt)}

    def reported_speeds(self) -> dict[str, Speeds]:
        """Returns the measurements of each live node that has any, this node included."""
        reports = {name: self.handshakes[name].speeds for name in self.alive()} | {self._settings.node: self.speeds}
        return {name: speeds for name, speeds in reports.items() if speeds is not None}

    def reported_disks(self) -> dict[str, DiskReport]:
        """Returns the report of each live node that serves, this node included."""
        reports = {name: self.handshakes[name].disk for name in self.alive()} | {self._settings.node: self.disk}
        return {name: disk for name, disk in reports.items() if disk is not None}

    def frame_limits(self, members: Container[str]) -> dict[str, int]:
        """Returns the largest frames of this node, of the live nodes, and of the `members` that were heard before."""
        settings, alive = self._settings, self.alive()
        reported = {name: each.frame_max for name, each in self.handshakes.items() if name in members or name in alive}
        return reported | {settings.node: settings.frame_max}

    def alive(self) -> list[str]:
        """The linked peers that are there now. A peer stays linked when its process ends, for it may only be slow."""
        return [name for name, peer in self.by_name.items() if self._is_alive(peer)]

    def on_link(self, node: str, event: Literal["gone", "up"]) -> None:
        """Notes that a node's port has refused a connection (`gone`), or has accepted one (`up`)."""
        peer = self.by_name.get(node)
        if peer is not None:
            peer.refuses_connections = event == "gone"
            if peer.refuses_connections:
                peer.has_ended = True
                peer.heard_at = -1_000_000
                peer.silence = SILENT_MS  # silent until its next message
            if event == "up" and not peer.linked:
                peer.handshake_at = -1_000_000

    def on_tick(self, now: int) -> None:
        """Counts the peers' silence, and sends the handshakes that are due. Call it about every 100 ms."""
        self._now = now
        passed = min(now - self._ticked_at, TICK_MAX_MS)
        self._ticked_at = now
        if not self.is_open:
            return
        self.identity_conflicts.on_tick(now)
        for node, peer in self.by_name.items():
            peer.silence += passed
            pause = LINKED_HANDSHAKE_MS if self._is_alive(peer) else HANDSHAKE_MS
            if now - peer.handshake_at >= pause:
                self._send_handshake(node, peer)

    def handshake_all(self) -> None:
        """Sends every peer a handshake now, because something in it has changed."""
        if self.is_open:
            for node, peer in self.by_name.items():
                self._send_handshake(node, peer)
