"""Tracks mistakes in how nodes are set up: two nodes with one name, nodes of other clusters, and wrong addresses.

They show in *handshakes*, the messages in which each node keeps telling the others its name, its disk and its address.
`peer_connections` notices them, and decides which of two nodes with one name is the *rightful* one. This module
remembers them for findings, since the operator would otherwise see only a node that never joins.

A second node under a known name may also be a replaced machine, or a delayed message. So it counts as a duplicate only
if the rightful node is still heard `DUPLICATE_AFTER_MS` after the other's first handshake. The duplicate is then told
that its name is taken, so that it can stop with a clear error.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from zbroker.base.units import Address
from zbroker.core.broker.interfaces import PeerTransport
from zbroker.protocol import peer_messages
from zbroker.protocol.peer_messages import Handshake, NameInUse

DUPLICATE_AFTER_MS = 4000
"""How long a node uses another's name before it counts as a duplicate: longer than a message can be delayed."""
HEARD_MS = 2000
"""How recently the rightful node must have been heard by then."""
NOTIFY_MS = 500
"""How often the duplicate is notified."""
FORGET_AFTER_MS = 60_000
"""How long it is remembered after its last message."""


class DuplicateNode(msgspec.Struct):
    """A node whose handshakes carry another node's name.

    Attributes:
        address: the address in its handshake.
        rightful_address: where the node is whose name it is.
        copied: both run on the same data folder, of which one is a copy.
        since, heard_at, notified_at: its first and last handshake, and when it was last notified; ms, monotonic.
        are_both_alive: its handshakes have come for `DUPLICATE_AFTER_MS`, while the rightful node was heard too. So
            it is a second process, and no replaced machine or delayed message.
    """

    incarnation: int
    address: Address
    rightful_address: Address
    copied: bool
    since: int
    heard_at: int
    notified_at: int = -1_000_000
    are_both_alive: bool = False


class ForeignNode(msgspec.Struct):
    """A node of another cluster, which has so many topics; -1 where that is not known."""

    address: Address
    heard_at: int
    topics: int = -1


class IdentityConflicts:
    """The conflicts that one node has noticed.

    Attributes:
        duplicates: by the name that they share with another node.
        foreign_nodes: nodes of other clusters, by name.
        misdirected: by node that peers expect at this node's address: those peers, and when each last tried.
        too_old: nodes that run a version before 0.28, and when each last greeted.
    """

    def __init__(self, peer_transport: PeerTransport, encode_envelope: Callable[[int], bytes]) -> None:
        """
        Args:
            encode_envelope: what precedes each message to one incarnation of a node.
        """
        self.duplicates: dict[str, DuplicateNode] = {}
        self.foreign_nodes: dict[str, ForeignNode] = {}
        self.misdirected: dict[str, dict[str, int]] = {}
        self.too_old: dict[str, int] = {}
        self._peer_transport = peer_transport
        self._encode_envelope = encode_envelope

    def on_duplicate(
        self,
        name: str,
        incarnation: int,
        handshake: Handshake,
        *,
        rightful: Handshake,
        silence: int,
        is_registered: bool,
        now: int,
    ) -> None:
        """Notes a handshake under another live node's name, and tells its sender once both are known to be alive.

        Args:
            rightful: the greeting of the node whose name it is. `silence`: ms since that node was heard.
            is_registered: that node is registered, and up.
        """
        duplicate = self.duplicates.get(name)
        if duplicate is None or duplicate.incarnation != incarnation:
            self.forget(name)
            duplicate = self.duplicates[name] = DuplicateNode(
                incarnation, _address(handshake), _address(rightful),
                handshake.disk_id == rightful.disk_id, since=now, heard_at=now,
            )  # fmt: skip
        duplicate.heard_at = now
        duplicate.are_both_alive = duplicate.are_both_alive or (
            now - duplicate.since >= DUPLICATE_AFTER_MS and silence <= HEARD_MS
        )
        if (
            duplicate.are_both_alive
            and now - duplicate.notified_at >= NOTIFY_MS
            and duplicate.address != duplicate.rightful_address
        ):
            duplicate.notified_at = now
            self._notify(name, duplicate, is_registered=is_registered)

    def _notify(self, name: str, duplicate: DuplicateNode, *, is_registered: bool) -> None:
        """Tells a duplicate that its name is taken, over a new link: the usual one leads to the other node."""
        link, (host, port) = f"{name}@{duplicate.address}", duplicate.rightful_address
        taken = NameInUse(host=host, port=port, disk_was_copied=duplicate.copied, is_registered=is_registered)
        self._peer_transport.connect(link, *duplicate.address)
        self._peer_transport.send(
            link, "control", [self._encode_envelope(duplicate.incarnation), peer_messages.encode(taken)]
        )

    def on_foreign_node(self, name: str, handshake: Handshake, now: int) -> None:
        """A node of another cluster greeted."""
        self.foreign_nodes[name] = ForeignNode(_address(handshake), now, handshake.topic_count)

    def on_misdirected(self, sought: str, by: str, now: int) -> None:
        """A node looks for another one here: it has a wrong address for one of the two."""
        self.misdirected.setdefault(sought, {})[by] = now

    def on_accepted(self, name: str, incarnation: int) -> None:
        """Ends a conflict if the refused node now has the name.

        A slow node may go on receiving a peer's old messages long after the peer has restarted. It then takes the new
        incarnation for a duplicate, until the old messages end.
        """
        duplicate = self.duplicates.get(name)
        if duplicate is not None and duplicate.incarnation == incarnation:
            self.forget(name)

    def forget(self, name: str) -> None:
        """Forgets the duplicate of a name, and closes the link to it."""
        duplicate = self.duplicates.pop(name, None)
        if duplicate is not None and duplicate.are_both_alive:
            self._peer_transport.disconnect(f"{name}@{duplicate.address}")

    def on_tick(self, now: int) -> None:
        """Forgets the conflicts whose nodes have not been heard for a while."""
        for name, duplicate in list(self.duplicates.items()):
            if now - duplicate.heard_at > (FORGET_AFTER_MS if duplicate.are_both_alive else DUPLICATE_AFTER_MS):
                self.forget(name)
        for name, node in list(self.foreign_nodes.items()):
            if now - node.heard_at > DUPLICATE_AFTER_MS:
                del self.foreign_nodes[name]
        self.too_old = {name: at for name, at in self.too_old.items() if now - at <= DUPLICATE_AFTER_MS}
        for other, seekers in list(self.misdirected.items()):
            self.misdirected[other] = {by: at for by, at in seekers.items() if now - at <= DUPLICATE_AFTER_MS}
            if not self.misdirected[other]:
                del self.misdirected[other]


def _address(handshake: Handshake) -> Address:
    return Address(handshake.host, handshake.port)
