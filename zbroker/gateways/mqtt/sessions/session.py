"""Defines what the server remembers of a client: its session, its subscriptions, and its unacknowledged messages.

A shared subscription is a session too, since messages wait for it in the same way. These classes only hold the state,
and the other modules of this package change it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import msgspec

from zbroker.base.units import Address
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.holdings import Holder
from zbroker.gateways.mqtt.messages import NO_REF, Message, Ref
from zbroker.gateways.mqtt.sessions.accounts import Account
from zbroker.gateways.mqtt.sessions.backlog import Backlog, Page
from zbroker.gateways.mqtt.sessions.link import Link
from zbroker.gateways.mqtt.snapshot import Offsets, Will, owner_in
from zbroker.gateways.mqtt.store.writer import Write
from zbroker.gateways.mqtt.wire.decoding import NO_LOCAL, QOS_BITS, RETAIN_AS_PUBLISHED

NAME_MAX = 200
"""A holder has only the first so many bytes of a client id, which may have 64 KiB."""
PACKET_ID_MAX = 0xFFFF
IDENTIFIERS_MAX = 32
"""Of one delivery. Thousands of a session's filters can match one MQTT topic, and each delivery is saved."""


class Subscription(msgspec.Struct, gc=False):
    """What one filter asks for, or all filters of a session that match an MQTT topic.

    Attributes:
        starts: where it begins, if it was made during a backlog.
        parts: the subscriptions that it stands for, if there are several.
    """

    options: int
    identifiers: tuple[int, ...] = ()
    starts: Offsets | None = None
    parts: Sequence[Subscription] = ()

    def takes(self, message: Message, token: bytes) -> bool:
        """Returns whether it is for a message whose MQTT topic matches. `token` is that of its session."""
        partition, offset = message.ref
        if self.starts is not None and offset < self.starts.get(partition, 0):
            return False
        return not (self.options & NO_LOCAL and message.sender == token)


def merged(parts: Sequence[Subscription]) -> Subscription:
    """Returns one subscription with the highest QoS [MQTT-3.3.4-2] and the identifiers of some subscriptions."""
    if len(parts) == 1:
        return parts[0]
    options = max(part.options & QOS_BITS for part in parts)
    options |= max(part.options & RETAIN_AS_PUBLISHED for part in parts)
    identifiers = tuple(identifier for part in parts for identifier in part.identifiers)
    return Subscription(options, identifiers[:IDENTIFIERS_MAX], None, parts)


class Delivery(msgspec.Struct, frozen=True, gc=False):
    """A message that was sent and is not acknowledged. Subscribers with equal subscriptions share one.

    Attributes:
        content: only of a retained message. Any other message is fetched again if it has to be sent again.
        lender: the key of the shared subscription to which the message goes back if the client leaves.
    """

    ref: Ref
    qos: int
    retain: bool = False
    identifiers: tuple[int, ...] = ()
    content: Message | None = None
    lender: bytes = b""


RELEASED = Delivery(NO_REF, 0)
"""A delivery with QoS 2 for which only PUBCOMP is missing."""


class RetainedCursor(msgspec.Struct):
    """The retained messages that a new subscription has yet to get: those behind the MQTT topic `after`.

    Attributes:
        ends: where the subscription was made; empty after a fail-over. Later records reach it as new messages.
        messages: the search for them, from the moment at which they are next to be sent.
    """

    after: bytes
    ends: Offsets
    messages: Page | None = None


def holder_of(key: bytes, host: str) -> Holder:
    """Returns who is charged with a session whose client is at a host."""
    user, client_id = owner_in(key)
    return user, host, client_id[:NAME_MAX].decode(errors="replace")


class Session:
    """What the server remembers of one client id of one user.

    Attributes:
        token: a random id, by which records name the session.
        holder: who is charged with it: its user, the host of its last connection, and its client id.
        address: of its last connection to this server.
        expiry: seconds for which it outlasts its connection. With 0, nothing but its will is saved.
        absent_since: by the run clock; None while it is connected.
        connected_at: by the wall clock, when its client made the last connection; 0 if that is unknown.
        live_from: where the connection has begun. An earlier message with QoS 0 is not sent.
        known_below: during a take-over, the offsets below which the snapshot has the session's messages.
        is_waiting: False only if nothing waits, so that a new message may be sent at once.
        in_flight: by packet id, in the order of sending.
        to_repeat: the packet ids of `in_flight` that this connection has not got yet.
        received: the packet ids of messages with QoS 2 that are stored and not released.
        arriving: those that are not stored yet.
    """

    __slots__ = (
        "absent_since", "account", "address", "arriving", "backlog", "connected_at", "content_bytes", "expiry",
        "filter_bytes", "holder", "in_flight", "is_waiting", "keep_alive", "key", "known_below", "last_packet_id",
        "link", "live_from", "no_local_count", "received", "retained_cursors", "shares", "subscriptions", "to_repeat",
        "token", "will",
    )  # fmt: skip

    def __init__(self, key: bytes, account: Account, token: bytes, host: str = "") -> None:
        self.key = key
        self.holder = holder_of(key, host)
        self.address: Address | None = None
        self.account = account
        self.token = token
        self.expiry = 0
        self.keep_alive = 0
        self.will: Will | None = None
        self.link: Link | None = None
        self.absent_since: float | None = None
        self.connected_at = 0
        self.live_from: Offsets = {}
        self.known_below: Offsets | None = None
        self.subscriptions: dict[bytes, Subscription] = {}
        self.shares: dict[bytes, Share] = {}
        self.filter_bytes = 0
        self.no_local_count = 0
        self.is_waiting = False
        self.backlog = Backlog()
        self.retained_cursors: dict[bytes, RetainedCursor] = {}
        self.in_flight: dict[int, Delivery] = {}
        self.to_repeat: dict[int, None] = {}
        self.content_bytes = 0
        self.last_packet_id = 0
        self.received: dict[int, None] = {}
        self.arriving: dict[int, Write] = {}

    def __str__(self) -> str:
        user, client_id = owner_in(self.key)
        return f"MQTT client {shown(client_id)} of user {user}"

    @property
    def is_online(self) -> bool:
        """Whether somebody is connected to take its messages."""
        return self.link is not None

    @property
    def waiting_count(self) -> int:
        """How many of its messages are listed as waiting, or are not acknowledged."""
        return len(self.backlog.refs) - len(self.retained_cursors) + len(self.in_flight)

    def new_packet_id(self) -> int:
        """Returns a packet id that is not in flight."""
        packet_id = self.last_packet_id % PACKET_ID_MAX + 1
        while packet_id in self.in_flight:
            packet_id = packet_id % PACKET_ID_MAX + 1
        self.last_packet_id = packet_id
        return packet_id


class Share(Session):
    """A shared subscription: a session whose messages go in turn to its connected members.

    Attributes:
        members: each with its own options.
        online: the connected members, the next one first.
        lent: the messages with QoS 1 that members have not acknowledged.
    """

    __slots__ = ("lent", "members", "online")

    def __init__(self, key: bytes, account: Account, host: str) -> None:
        super().__init__(key, account, b"", host)
        self.members: dict[Session, Subscription] = {}
        self.online: deque[Session] = deque()
        self.lent: dict[Ref, None] = {}

    @property
    def is_online(self) -> bool:
        """Whether any member is connected."""
        return bool(self.online)
