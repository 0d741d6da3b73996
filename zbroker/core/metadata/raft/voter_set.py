"""The voters, and which of the linked nodes are these voters.

A voter is a node and its disk. A voter's node that comes back on another disk has lost its votes and its log. So it is
only a learner: it receives the log, but its answers do not count.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from zbroker.core.replication.high_watermark import is_majority


class PeerIncarnation(msgspec.Struct, frozen=True):
    """A linked node's present start: its incarnation and its disk."""

    incarnation: int
    disk_id: str


class VoterSet:
    """The voters, from the view of one node.

    Attributes:
        voters: the voters in the newest record of this node's log, committed or not, as disk ids by node name.
        replaced_voters: the voters before that record, until this node knows it to be committed; else empty.
        peers: the other linked nodes.

    >>> seen = VoterSet("a", "d1")
    >>> seen.voters = {"a": "d1", "b": "d2", "c": "d3"}
    >>> seen.peers = {"b": PeerIncarnation(1, "d2"), "c": PeerIncarnation(1, "new")}
    >>> seen.is_voter("a"), seen.is_voter("b"), seen.is_voter("c")
    (True, True, False)
    >>> seen.quorum_members()
    ['a', 'b', 'c on d3']
    >>> seen.missing(answering=["b"]), seen.missing(answering=[])
    ([], ['b', 'c'])
    """

    def __init__(self, node: str, disk_id: str) -> None:
        self.node = node
        self.disk_id = disk_id
        self.voters: Mapping[str, str] = {}
        self.replaced_voters: Mapping[str, str] = {}
        self.peers: Mapping[str, PeerIncarnation] = {}

    @property
    def disk_ids(self) -> dict[str, str]:
        """The disk ids of this node and all linked nodes, by node name."""
        return {self.node: self.disk_id} | {node: start.disk_id for node, start in self.peers.items()}

    def disk_of(self, node: str) -> str | None:
        """The id of a node's present disk; None if the node is not linked."""
        if node == self.node:
            return self.disk_id
        start = self.peers.get(node)
        return None if start is None else start.disk_id

    def is_voter(self, node: str) -> bool:
        """Whether a node is linked and is a voter on its present disk."""
        disk = self.disk_of(node)
        return disk is not None and self.voters.get(node) == disk

    def reachable(self, answering: Collection[str]) -> dict[str, str]:
        """Returns the voters that answer and have their own disks, as disk ids by node name.

        This node is among them if it may stand for election.

        Args:
            answering: the other nodes that answer now. A link does not show that, since it may outlive the process.
        """
        others = {node: disk for node, disk in self.voters.items() if node in answering and self.disk_of(node) == disk}
        return dict(sorted((others | {self.node: self.disk_id}).items())) if self.may_lead else others

    def missing(self, answering: Collection[str]) -> list[str]:
        """The voters that do not answer, if the others are too few to elect a controller; else none."""
        reachable = self.reachable(answering)
        return [] if is_majority(reachable, self.voters) else sorted(self.voters.keys() - reachable.keys())

    def quorum_members(self) -> list[str]:
        """The voters as names that a leader can count. If a voter's disk is missing, no node answers to its name."""
        return [
            node if self.disk_of(node) in (disk, None) else f"{node} on {disk}"
            for node, disk in sorted(self.voters.items())
        ]

    @property
    def may_lead(self) -> bool:
        """Whether this node may stand for election.

        A removed voter may stand until its removal is committed, since it may have the only log that is long enough.
        Its own vote does not count then (Ongaro's dissertation, section 4.2.2).
        """
        return self.voters.get(self.node, self.replaced_voters.get(self.node)) == self.disk_id

    @property
    def may_vote(self) -> bool:
        """Whether this node may give its vote.

        It may also vote if it is not among the voters, because it may be one according to a newer log. It may not vote
        if another disk is the voter under its name, or if it knows no voters at all.
        """
        return bool(self.voters) and self.voters.get(self.node, self.disk_id) == self.disk_id
