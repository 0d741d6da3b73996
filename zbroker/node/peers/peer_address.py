"""Chooses between a peer's two addresses: the one in the configuration and the one that the peer announces itself.

The right address is the one at which the peer receives this node's messages. An open port is not enough: it may belong
to another node by now.

A node that does not hear from this one keeps announcing its own address. As long as these announcements come, this node
alternates between the two addresses, every `SWITCH_MS`. It stays with the address at which they stop. So nodes find a
peer that has moved, even before their files are updated.
"""

from __future__ import annotations

from zbroker.base.units import Address

SWITCH_MS = 1000
"""How long this node tries one address before it tries the other."""
PAUSE_MS = 500
"""A peer that has not announced its address for so long does receive this node's messages."""


class PeerAddress:
    """The addresses of one peer.

    >>> old, new = Address("10.0.0.2", 5550), Address("10.0.0.9", 5550)
    >>> peer = PeerAddress(old)
    >>> [str(peer.choose(new, now)) for now in (0, 400, 800, 1000, 1400)]
    ['10.0.0.2:5550', '10.0.0.2:5550', '10.0.0.2:5550', '10.0.0.9:5550', '10.0.0.9:5550']
    """

    def __init__(self, configured: Address) -> None:
        self.current = configured
        self._configured = configured
        self._announced_at = -PAUSE_MS
        self._switch_at = 0

    def choose(self, announced: Address, now: int) -> Address:
        """Returns the address to try. The peer does not receive this node's messages, and has announced its address."""
        if now - self._announced_at >= PAUSE_MS:
            self._switch_at = now + SWITCH_MS
        self._announced_at = now
        if now >= self._switch_at:
            self._switch_at = now + SWITCH_MS
            self.current = self._configured if self.current == announced else announced
        return self.current
