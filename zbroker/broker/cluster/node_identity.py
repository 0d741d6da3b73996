"""Whether this node's disk and name are its own: by what peers say, and by this node's own metadata log.

A disk that went back, as a data folder that was put back from a copy does, is found out by whoever has a newer token of
it: every peer by its own metadata log, before it takes anything from this node or counts its vote, and the controller
by all that is committed. Owns what peers said against this node. That counts once it is said twice: the first time may
have been on its way for long, or may have come out of a flipped bit.
"""

from __future__ import annotations

from zbroker.broker.interfaces import BrokerSettings, NewId
from zbroker.errors import NameTaken, ZBrokerError
from zbroker.log.storage import Storage
from zbroker.metadata.quorum import MetadataQuorum
from zbroker.metadata.rollback_protection import DiskTokens, is_rolled_back, rollback_error
from zbroker.protocol.peer_messages import NameInUse
from zbroker.units import Address


class NodeIdentity:
    """One node's own.

    Attributes:
        disk_tokens: what its disk keeps of its history.
        error: why the node cannot take part.
        name_conflict: what a peer said last of another node that has this one's name.
        missing_token: a token that the disk had before it went back, while the node votes alone; 0 for none.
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
        """Whether the metadata have this start, and as one that is up."""
        settings, metadata = self._settings, self._quorum.cluster_state
        mine = metadata.nodes.get(settings.node)
        return (
            mine is not None
            and (mine.incarnation, mine.disk_id) == (settings.incarnation, settings.disk_id)
            and metadata.is_up(settings.node)
        )

    @property
    def tokens(self) -> tuple[int, ...]:
        """What this node greets others with."""
        return self.disk_tokens.tokens

    def known_token(self, disk_id: str) -> int | None:
        """The newest token of any disk, as far as this node's metadata log says."""
        return self._quorum.disk_token(disk_id)

    def is_disk_of(self, node: str, disk_id: str) -> bool:
        """Whether a node is on that disk, as far as this node's metadata say."""
        metadata = self._quorum.cluster_state
        registered = metadata.nodes.get(node)
        known = None if registered is None else registered.disk_id
        return metadata.voters.get(node, known) == disk_id

    def is_registered(self, node: str, incarnation: int) -> bool:
        """Whether that start of a node is up, as far as this node's metadata say."""
        metadata = self._quorum.cluster_state
        return metadata.is_up(node) and metadata.nodes[node].incarnation == incarnation

    def on_name_conflict(self, message: NameInUse) -> None:
        """A peer says that another node has this one's name; where that one is registered, this one ends."""
        before, self.name_conflict = self.name_conflict, message
        if message.is_registered and before == message and not self.is_current:
            self.error = name_taken_error(self._settings, message)

    def is_only_voter(self, node: str) -> bool:
        """Whether a node is the only voter, as far as this node's metadata log says."""
        return list(self._quorum.voter_set.voters) == [node]

    def on_known_token(self, node: str, known: int, *, alone: bool) -> bool:
        """A peer says which token it knows of this node's disk, 0 for none; whether it is to be asked again.

        Args:
            alone: this node is the only voter, as the peer knows. An old copy may say so of a cluster that has more.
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
    """What a person is told who has started two nodes of one name."""
    node, here, there = (settings.node, Address(settings.host, settings.port), Address(message.host, message.port))
    if message.disk_was_copied:
        return NameTaken(
            f"{node} runs already, at {there}, and this one, at {here}, is on a copy of its data folder. Stop one of "
            "the two. A second machine needs a name, an address and a data folder of its own"
        )
    return NameTaken(
        f"another node calls itself {node}, at {there}; this one is at {here}. If this machine is a new one, give it a "
        f"name of its own, under `node:` and `nodes:`. If it is to take the place of the other, stop that first"
    )
