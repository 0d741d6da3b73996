"""The limits of a server. Tests lower them; users cannot change them.

Most of them bound the memory that clients can make the server take. A *holder* is a user, a host or a client id. A
limit that all clients share may have a small *reserve* beyond it, so that one faulty device cannot lock out the others.
"""

from __future__ import annotations

import msgspec

from zbroker.shared.topics import KIB, MIB


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """See docs/reference/mqtt.md for what happens beyond each limit, and `holdings` for whom it hits."""

    connections: int = 10_000
    spare_connections: int = 256
    """Further unauthenticated connections, so that even a full server can read a CONNECT and answer it."""
    unauthenticated_bytes: int = 64 * MIB
    """The memory of all connections that have not logged in."""
    connect_bytes: int = 384 * KIB
    """What a connection may send before it is accepted."""
    login_seconds: float = 10.0
    uncommitted_messages: int = 100
    """The messages of one client that may wait for their commit."""
    uncommitted_bytes: int = 64 * MIB
    """The bytes of all clients' messages that wait for their commit."""
    arriving_bytes: int = 64 * MIB
    """The bytes of all large packets that are not carried out yet."""
    turn_deliveries: int = 25_000
    """The deliveries after which a turn ends. A server that sends no heartbeat for 3 s is replaced."""
    unacknowledged: int = 1000
    """The deliveries that one client may leave unacknowledged."""
    unsent_bytes: int = MIB
    """The bytes that may wait to be sent to one client. Further messages go into its backlog."""
    backlog: int = 1000
    """The offsets that a session lists. Behind them, it has only a position."""
    saved_sessions: int = 20_000
    saved_bytes: int = 256 * MIB
    """The bytes that all sessions may take in the snapshot."""
    subscriptions: int = 200_000
    subscription_bytes: int = 256 * MIB
    filter_levels: int = 200
    topic_aliases: int = 10
    retained_messages: int = 100_000
    retained_bytes: int = 128 * MIB
    partitions: int = 64


def reserve_of(limit: int) -> int:
    """Returns how much small holders may take beyond a limit that all clients share."""
    return limit // 10
