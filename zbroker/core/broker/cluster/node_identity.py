"""Checks that this node's disk is not rolled back and that no other node has its name.

A disk is *rolled back* if it is an older copy, such as a data folder from a backup. It has forgotten votes and
acknowledged records, so its node must not take part. To show that, a disk keeps getting new *tokens*, which the
metadata log records too. Any node that knows a newer token than the disk has detects the rollback.

Each peer checks against its own metadata log before it accepts this node's messages or counts its vote, and the
controller checks against all that is committed. This module takes the peers' objections, and sets `error`, which stops
the node. An objection counts only when it is repeated, since a single message may be stale or corrupt. An only voter
goes on all the same, because no other node has the metadata (`missing_token`).
"""

from __future__ import annotations

from zbroker.base.units import Address
from zbroker.core.broker.interfaces import BrokerSettings, NewId
from zbroker.core.log.storage import Storage
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.rollback_protection import DiskTokens, is_rolled_back, rollback_error
from zbroker.errors import NameTaken, ZBrokerError
from zbroker.protocol.peer_messages import NameInUse


class NodeIdentity:
    """The identity of this node.

    Attributes:
        disk_tokens: the tokens that record the disk's history.
        error: why the node cannot take part.
        name_conflict: the latest report that another node has this node's name.
        missing_token: a token that the disk lost in a rollback, if this node is the only voter; 0 for none.
    """

    def __init__(self, settings: BrokerSettings, quorum: MetadataQuorum, storage: Storage, new_id: NewId) -> None:
        self.disk_tokens = DiskTokens(storage, new_id)
        self.error: ZBrokerError | None = None
        self.name_conflict: NameInUse | None = None
        self.missing_token = 0
        self._settings = settings
        self._quorum = quorum
        self._reported_tokens: dict[str, int] = {}
        """Tokens that peers know of this node's disk, and that it lacks."""

    @property
    def is_current(self) -> bool:
        """Whether the metadata show this incarnation as registered and up."""
        settings, metadata = self._settings, self._quorum.cluster_state
        registered = metadata.nodes.get(settings.node)
        return (
            registered is not None
            and (registered.incarnation, registered.disk_id) == (settings.incarnation, settings.disk_id)
            and metadata.is_up(settings.node)
        )

    @property
    def tokens(self) -> tuple[int, ...]:
        """The disk tokens that this node sends in its handshakes."""
        return self.disk_tokens.tokens

    def known_token(self, disk_id: str) -> int | None:
        """The newest token of a disk in this node's metadata log."""
        return self._quorum.disk_token(disk_id)

    def is_disk_of(self, node: str, disk_id: str) -> bool:
        """Whether a node is on that disk, according to this node's metadata."""
        metadata = self._quorum.cluster_state
        registered = metadata.nodes.get(node)
        known = None if registered is None else registered.disk_id
        return metadata.voters.get(node, known) == disk_id

    def is_registered(self, node: str, incarnation: int) -> bool:
        """Whether that incarnation of a node is up, according to this node's metadata."""
        metadata = self._quorum.cluster_state
        return metadata.is_up(node) and metadata.nodes[node].incarnation == incarnation

    def on_name_conflict(self, message: NameInUse) -> None:
        """A peer reports that another node has this node's name. If the other is registered, this node fails."""
        before, self.name_conflict = self.name_conflict, message
        if message.is_registered and before == message and not self.is_current:
            self.error = name_taken_error(self._settings, message)

    def is_only_voter(self, node: str) -> bool:
        """Whether a node is the only voter, according to this node's metadata log."""
        return list(self._quorum.voter_set.voters) == [node]

    def on_known_token(self, node: str, known: int, *, alone: bool) -> bool:
        """Checks the token that a peer knows of this node's disk (0 for none). Returns whether to ask it again.

        Args:
            alone: the peer knows this node as the only voter. An old copy's own log may be wrong about that.
        """
        if not known or not is_rolled_back(self.tokens, known):
            self._reported_tokens.pop(node, None)
            return False
        if self._reported_tokens.get(node) != known:
            self._reported_tokens[node] = known
            return True
        if alone and self.is_only_voter(self._settings.node):
            self.missing_token = max(self.missing_token, known)
        else:
            self.error = rollback_error(self._settings.node, self.tokens, known)
        return False


def name_taken_error(settings: BrokerSettings, message: NameInUse) -> NameTaken:
    """The error for an operator who has started two nodes with the same name."""
    node, here, there = (settings.node, Address(settings.host, settings.port), Address(message.host, message.port))
    if message.disk_was_copied:
        return NameTaken(
            f"{node} runs already, at {there}, and this node, at {here}, is on a copy of its data folder. Stop one of "
            "the two. A second machine needs a name, an address and a data folder of its own"
        )
    return NameTaken(
        f"another node calls itself {node}, at {there}; this node is at {here}. If this machine is new, give it a "
        "different name under `node:` and `nodes:`. If it replaces the other node, stop the other node first"
    )
