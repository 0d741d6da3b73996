"""Defines the keys and values of the table `_mqtt`, from which a new active server gets its predecessor's state.

The table has the claim, the positions in the log, and a key for each saved session, shared subscription and retained
message. Values are MessagePack maps with a format number. A field `place` is the name of a partition.

Later versions must read these values: add only fields with a default, and add them at the end. A change that an older
server would misread needs the next format number.

Partitions are named like `readings/0`, and only `positions` has their topics' ids, which a restore changes. Times in
seconds are *active time*: how long the cluster has had an active MQTT server.
"""

from __future__ import annotations

from typing import Annotated, TypeVar

import msgspec

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS, Headers
from zbroker.shared.mqtt.routes import STATE_TOPIC, Route

FORMAT = 1

SERVER_KEY = b"server"
POSITIONS_KEY = b"positions"
SESSION_PREFIX = b"session/"
"""Followed by `USER/CLIENT`."""
SHARE_PREFIX = b"share/"
"""Followed by `USER/NAME/FILTER`. A client may have any id, so a shared subscription cannot be under `session/`."""
RETAINED_PREFIX = b"retained/"
TWINS_KEY = b"duplicate_clients"
FORGET_PREFIX = b"forget/"
"""Followed by a random id. These are the only keys that somebody else than the active server writes."""

Offset = Annotated[int, msgspec.Meta(ge=0)]
Offsets = dict[str, Offset]
"""An offset for each partition."""
PacketId = Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)]
Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]


class Value(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What every value has."""

    format: int


class Claim(Value, kw_only=True):
    """The active server. A port is 0 if it has none. `producer_id` was given out while the table had `topic_id`."""

    node: str
    port: Port
    tls_port: Port
    producer_id: Offset
    generation: Annotated[int, msgspec.Meta(ge=0, lt=2**31 - 1)]
    token: str
    topic_id: str


class Era(msgspec.Struct, frozen=True):
    """Former routes, which hold for the records below `ends`, unless an earlier era does."""

    routes: tuple[Route, ...]
    ends: Offsets


class Positions(Value, kw_only=True):
    """Up to where the other keys are complete. A position is the offset, fingerprint and `since` of a `Position`.

    Attributes:
        erasures: by topic, the id of the last erasure whose records have left the table.
    """

    positions: dict[str, tuple[Offset, int, Offset]]
    routes: tuple[Route, ...]
    eras: tuple[Era, ...] = ()
    time: float = 0.0
    topic_ids: dict[str, str] = {}
    erasures: dict[str, str] = {}


class SavedMessage(Value, kw_only=True):
    """A retained message.

    Attributes:
        is_refused_will: it is a will that did not fit its topic's schema.
        holder: the user, the host and the client id of its publisher, if these are known.
        place, offset: where its record was stored. Without them, it is older than every erasure.
    """

    timestamp: int
    payload: bytes
    headers: Headers = ()
    is_refused_will: bool = msgspec.field(default=False, name="is_stray")
    holder: Annotated[tuple[str, ...], msgspec.Meta(min_length=3, max_length=3)] | None = None
    place: str = ""
    offset: int = -1


class Will(msgspec.Struct, frozen=True):
    """The record that a will becomes. `delay` is in seconds."""

    topic: bytes
    value: bytes | None
    headers: Headers
    delay: int


class SavedSubscription(msgspec.Struct, array_like=True, omit_defaults=True):
    """A subscription.

    Attributes:
        identifier: 0 if it has none.
        starts: where it begins, if it was made during a backlog.
        retained_after: the retained messages behind this MQTT topic are still to be sent; None if all are sent.
    """

    filter: bytes
    options: int
    identifier: int = 0
    starts: Offsets | None = None
    retained_after: bytes | None = None


class SavedDelivery(msgspec.Struct, array_like=True, omit_defaults=True):
    """A message that was sent and is not acknowledged. With only a packet id, it waits for PUBCOMP.

    Attributes:
        retained: the MQTT topic and the content of a retained message, whose record may be gone.
    """

    packet_id: PacketId
    qos: Annotated[int, msgspec.Meta(ge=0, le=2)] = 0
    retain: bool = False
    identifiers: tuple[int, ...] = ()
    place: str = ""
    offset: Offset = 0
    retained: tuple[bytes, SavedMessage] | None = None


class SavedSession(Value, kw_only=True):
    """A session or a shared subscription. With `expiry` 0, only its will is saved.

    Attributes:
        token: the value of `mqtt.client` in its records.
        time: when it was saved. `absent_since` is None if its client was connected then.
        received: the ids of messages with QoS 2 that are stored and not released, as of the offsets `written`.
        backlog: the waiting messages, as of `positions`, in runs of one partition.
        behind: from these offsets on, waiting messages are not listed.
        host: from where its client has last connected; empty if that is not known.
        connected_at: when its client made the last connection, in milliseconds since the epoch.
    """

    token: bytes = b""
    expiry: int = 0
    keep_alive: int = 0
    time: float = 0.0
    absent_since: float | None = None
    will: Will | None = None
    subscriptions: list[SavedSubscription] = []
    received: list[PacketId] = []
    written: Offsets = {}
    in_flight: list[SavedDelivery] = []
    last_packet_id: int = 0
    backlog: list[tuple[str, list[Offset]]] = []
    behind: Offsets = {}
    positions: Offsets = {}
    host: str = ""
    connected_at: int = 0


class Twin(msgspec.Struct, frozen=True):
    """A client id that two devices use, with their addresses."""

    user: str
    client: str
    addresses: tuple[str, str]


class SavedTwins(Value, kw_only=True):
    """The client ids that two devices have lately used."""

    twins: list[Twin] = []


class Forgotten(msgspec.Struct, kw_only=True):
    """What a request has deleted, or would delete.

    Attributes:
        server: the token of the server that has answered.
        time: when it has answered, by that server's run clock.
        waiting: the listed messages of the sessions.
        has_more: whether further messages wait in the log.
        session_examples: the user, the host, the client id and the listed messages of the first sessions.
    """

    server: str = ""
    time: float = 0.0
    sessions: int = 0
    waiting: int = 0
    has_more: bool = False
    retained: int = 0
    session_examples: list[tuple[str, str, str, int]] = []
    retained_examples: list[str] = []


class Forget(Value, kw_only=True):
    """A request of `zbroker mqtt forget`.

    Attributes:
        client: a client id, or a prefix that ends in `*`.
        retained: a filter.
        preview: the answer that the administrator has confirmed. Without it, nothing is deleted.
        answer: added by the server.
    """

    user: str | None = None
    client: bytes | None = None
    retained: str | None = None
    preview: Forgotten | None = None
    answer: Forgotten | None = None


Kind = TypeVar("Kind", bound=Value)

encode = msgspec.msgpack.Encoder().encode


def decode(data: bytes | None, kind: type[Kind]) -> Kind | None:
    """Returns a value; None if it is missing or malformed. Raises `UnsupportedVersion` for a later format."""
    if data is None:
        return None
    try:
        number = msgspec.msgpack.decode(data, type=Value).format
        if number <= FORMAT:
            return msgspec.msgpack.decode(data, type=kind)
    except DECODE_ERRORS:
        return None
    raise UnsupportedVersion(
        f"the table {STATE_TOPIC} has the format {number}, and this version reads up to {FORMAT}; upgrade zbroker here"
    )


def session_key(user: str, client_id: bytes) -> bytes:
    """Returns the key of a session."""
    return b"%b%b/%b" % (SESSION_PREFIX, user.encode(), client_id)


def share_key(user: str, topic_filter: bytes) -> bytes:
    """Returns the key of a shared subscription, given its filter with `$share/`."""
    return b"%b%b/%b" % (SHARE_PREFIX, user.encode(), topic_filter.partition(b"/")[2])


def owner_in(key: bytes) -> tuple[str, bytes]:
    """Returns the user and the client id in the key of a session or a shared subscription.

    >>> owner_in(session_key("oven1", b"a/b")), owner_in(share_key("app", b"$share/workers/#"))
    (('oven1', b'a/b'), ('app', b'$share/workers/#'))
    """
    user, _, name = key.partition(b"/")[2].partition(b"/")
    return user.decode(errors="replace"), b"$share/" + name if key.startswith(SHARE_PREFIX) else name
