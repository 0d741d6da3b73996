"""Creates a new cluster from its first voters, and keeps the cluster's identity on each node's disk.

The identity is the cluster's id and its first voters. The founder creates it: the first of the configured voters by
name. It does so once all configured voters are reachable, have empty disks, and name the same voters in their files. It
then sends the identity to the other voters, and no node votes before the identity is on its disk. A new node that joins
an existing cluster saves only the cluster's id; the metadata log tells the node whether it votes.

Raft needs all first voters to begin with the same set of voters, or they could form two clusters. The id on each disk
also keeps a node from mixing with another cluster later. Nodes learn about each other from *handshakes*: messages that
each node keeps sending to the others, with its disk's id and the voters in its configuration file.

======== ============================================= ======== ====================================================
state    on                                            next     effect
======== ============================================= ======== ====================================================
loading  the file exists                               formed
loading  there is no file, and this is the only voter  saving   creates the cluster
loading  there is no file                              waiting
waiting  this is the founder, and all voters are ready saving   creates the cluster
waiting  the founder's identity, for this disk         saving   saves it
waiting  a peer that belongs to a cluster              saving   saves the cluster's id, without voters
loading  a peer that belongs to a cluster              loading  does the same later, if there is no file
saving   the file is on disk                           formed   the founder sends the identity to the other voters
saving   the founder's identity                        saving   saves it next
formed   the founder's identity, if the file has no    saving   saves it
         voters
any      the file is damaged or cannot be written      failed   the node stops
======== ============================================= ======== ====================================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

import msgspec

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files
from zbroker.core.log.storage import Completion, Storage, StorageRequest
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.errors import DataFolderError, StorageFailed, ZBrokerError
from zbroker.protocol.peer_messages import BootstrapCluster, Handshake

FOLDER = "metadata"
NAME = "cluster-id"
MAGIC = b"ZBCL"

State = Literal["loading", "waiting", "saving", "formed", "failed"]


class ClusterIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The cluster that a disk belongs to, and its first voters as disk ids by name.

    There are no voters if the disk joined an existing cluster.
    """

    cluster: str
    voters: dict[str, str]


_decode = msgspec.msgpack.Decoder(ClusterIdentity).decode


class SaveClusterIdentity(StorageRequest):
    """Saves the identity and flushes it."""

    identity: ClusterIdentity

    def run(self, files: Files) -> ClusterIdentity:
        """Creates the folder, which will also hold the vote state, and returns the saved identity."""
        files.make_folder(self.owner)
        files.flush_folder(file_names.parent(self.owner))
        data = durable_file.encode(MAGIC, msgspec.msgpack.encode(self.identity))
        durable_file.save(files, self.owner, NAME, data)
        return self.identity


class LoadClusterIdentity(StorageRequest):
    """Reads the identity."""

    def run(self, files: Files) -> ClusterIdentity | None:
        """The identity; None if the disk does not belong to a cluster yet.

        Raises:
            DataFolderError: the file is damaged.
        """
        path = f"{self.owner}/{NAME}"
        if files.size(path) < 0:
            return None
        try:
            return _decode(durable_file.load(files, path, MAGIC) or b"")
        except msgspec.MsgspecError:
            raise DataFolderError(
                f"{path} is damaged: it says which cluster this disk belongs to; {REPLACE_NODE}"
            ) from None


class ClusterBootstrap:
    """One node's part in creating a cluster. See the module for its states.

    Attributes:
        identity: the identity on this node's disk, or None.
        error: the error that ended in the state `failed`.
        obstacles: what keeps this node from creating the cluster, in words for people, by the voter concerned.
    """

    def __init__(
        self,
        node: str,
        disk_id: str,
        voters: Sequence[str],
        *,
        storage: Storage,
        send: Callable[[str, BootstrapCluster], None],
        fresh_id: Callable[[], str],
    ) -> None:
        """
        Args:
            voters: the names of the configured voters.
            send: sends a message to a peer. It may be lost.
        """
        self.state: State = "loading"
        self.identity: ClusterIdentity | None = None
        self.error: ZBrokerError | None = None
        self.obstacles: dict[str, str] = {}
        self._node = node
        self._disk_id = disk_id
        self._voters = sorted(voters)
        self._storage = storage
        self._send = send
        self._fresh_id = fresh_id
        self._handshakes: dict[str, Handshake] = {}
        self._existing_cluster = ""
        """The id of the cluster that a peer belongs to; empty if none does."""
        self._next_identity: ClusterIdentity | None = None

    @property
    def bootstrap_node(self) -> str:
        """The founder: the node that creates the cluster."""
        return self._voters[0]

    @property
    def unheard_voters(self) -> list[str]:
        """The other voters that have not sent a handshake yet."""
        return [each for each in self._voters if each != self._node and each not in self._handshakes]

    @property
    def is_empty(self) -> bool:
        """Whether this disk does not know the first voters: it has no cluster yet, or joined an existing one."""
        return self.identity is None or not self.identity.voters

    def open(self) -> None:
        """Reads the identity from disk."""
        self._storage.submit(LoadClusterIdentity(owner=FOLDER, lane="metadata"))

    def on_event(self, completion: Completion) -> None:
        """The identity was read or saved."""
        if completion.error is not None:
            self._fail(completion.error)
        elif isinstance(completion.request, LoadClusterIdentity) and completion.result is None:
            self.state = "waiting"
            self._join_or_bootstrap()
        else:
            self.identity = completion.result
            self.state = "formed"
            following, self._next_identity = self._next_identity, None
            if following is not None:
                self._accept(following)
            else:
                self._send_identity()

    def on_handshake(self, sender: str, cluster: str, handshake: Handshake) -> None:
        """A peer has sent its handshake. `cluster` is empty if the peer does not belong to a cluster yet."""
        self._handshakes[sender] = handshake
        self._existing_cluster = cluster or self._existing_cluster
        if self.state == "waiting":
            self._join_or_bootstrap()
        elif self.state == "formed":
            self._send_identity()

    def on_bootstrap_cluster(self, sender: str, message: BootstrapCluster) -> None:
        """The founder has sent the cluster's identity."""
        fits = (
            sender == self.bootstrap_node
            and sorted(message.voters) == self._voters
            and message.voters.get(self._node) == self._disk_id
        )
        if fits:
            self._accept(ClusterIdentity(message.cluster, dict(message.voters)))

    def _accept(self, identity: ClusterIdentity) -> None:
        """Saves the founder's identity, if the disk lacks it."""
        known = self.identity
        if self.state == "saving":
            self._next_identity = identity
        elif known is None or (not known.voters and known.cluster == identity.cluster):
            self._save(identity)

    def _join_or_bootstrap(self) -> None:
        """Joins the cluster of a peer, if there is one. Otherwise creates one, if this node is the founder."""
        if self._existing_cluster:
            self._save(ClusterIdentity(self._existing_cluster, {}))
        else:
            self._bootstrap()

    def _bootstrap(self) -> None:
        """Creates the cluster if all voters are ready. Otherwise updates `obstacles`."""
        self.obstacles = {
            voter: problem for voter in self._voters if voter != self._node and (problem := self._obstacle(voter))
        }
        if self.bootstrap_node == self._node and not self.obstacles:
            disks = {voter: self._handshakes[voter].disk_id for voter in self._voters if voter in self._handshakes}
            self._save(ClusterIdentity(self._fresh_id(), {**disks, self._node: self._disk_id}))

    def _obstacle(self, voter: str) -> str:
        handshake = self._handshakes.get(voter)
        if handshake is None:
            return f"{voter}, which has not been heard"
        if not handshake.disk_is_empty:
            return f"{voter}, whose disk is not empty"
        if sorted(handshake.voters) != self._voters:
            return (
                f"{voter}, whose configuration names other voters ({', '.join(sorted(handshake.voters))}) than "
                f"this node's ({', '.join(self._voters)})"
            )
        return ""

    def _save(self, identity: ClusterIdentity) -> None:
        self.state = "saving"
        self.obstacles = {}
        self._storage.submit(SaveClusterIdentity(owner=FOLDER, lane="metadata", identity=identity))

    def _send_identity(self) -> None:
        """Sends the identity to voters with empty disks, if this is the founder. Repeated after each handshake."""
        identity = self.identity
        if identity is None or not identity.voters or min(identity.voters) != self._node:
            return
        for voter, handshake in sorted(self._handshakes.items()):
            if handshake.disk_is_empty and identity.voters.get(voter) == handshake.disk_id:
                self._send(voter, BootstrapCluster(cluster=identity.cluster, voters=dict(identity.voters)))
                del self._handshakes[voter]

    def _fail(self, error: OSError | ZBrokerError) -> None:
        if not isinstance(error, ZBrokerError):
            error = StorageFailed(f"the cluster's id could not be kept: {error}")
        self.state = "failed"
        self.error = error
