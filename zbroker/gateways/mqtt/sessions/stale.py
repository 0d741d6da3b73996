"""Handles connections that have waited, as on a node that hung, and whose clients have gone on without them.

Served as usual, such a connection would take the session from the client's newer connection, or replace a retained
message by an older one.

A connection is *stale* if its client has connected again. It never gets the session, a will or an answer. The client
has sent its messages of QoS 1 and 2 again, so only those of QoS 0 are stored.

A script has a new client id each time, so the server cannot see that it has connected again. Its closed connection is
only *late*, and is served. There, a message is stale if it has the retain flag and its MQTT topic has a newer retained
value.
"""

from __future__ import annotations

from zbroker.base.units import Address
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.interfaces import Socket
from zbroker.gateways.mqtt.messages import LATE, record_size
from zbroker.gateways.mqtt.sessions.accounts import Account
from zbroker.gateways.mqtt.sessions.connection import Connection
from zbroker.gateways.mqtt.sessions.history import sent_at
from zbroker.gateways.mqtt.sessions.link import Link
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.publishing import Publishing
from zbroker.gateways.mqtt.sessions.session import Session, holder_of
from zbroker.gateways.mqtt.snapshot import session_key
from zbroker.gateways.mqtt.store.writer import Write
from zbroker.gateways.mqtt.wire.decoding import DISCONNECT, PUBLISH, Connect, Publish
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Refusal

READ_S = 2.0
"""For how long a stale connection is read if it does not end. A client that still waits on it then tries again."""


def is_stale(parts: Parts, user: str, connect: Connect, made_at: int, *, has_more: bool) -> bool:
    """Returns whether a new connection is stale. `has_more` says whether packets have come behind its CONNECT."""
    key = session_key(user, connect.client_id)
    session = parts.presence.sessions.get(key) or parts.changes.saved.get(key)
    # An open connection with only a CONNECT has a client that waits for the answer, unless that is connected already.
    may_be_dead = has_more or (session is not None and session.is_online)
    return may_be_dead and parts.history.has_connected_since(key, session, made_at, parts.host.wall_clock())


class LateConnection(Connection):
    """A connection that has waited, and whose client has hung up. It replaces no newer retained value."""

    __slots__ = ()

    def __init__(
        self, parts: Parts, everyone: dict[Connection, None], socket: Socket, client: Address, connect: Connect,
        account: Account, made_at: int,
    ) -> None:  # fmt: skip
        super().__init__(parts, everyone, socket, client, connect, account)
        self._publishing = _LatePublishing(parts, self.session, self._link, made_at)


class StaleConnection(Connection):
    """Reads a stale connection within the limits of any other. Its session is a stand-in that nothing else knows."""

    __slots__ = ()

    def __init__(
        self, parts: Parts, everyone: dict[Connection, None], socket: Socket, client: Address, connect: Connect,
        account: Account, made_at: int,
    ) -> None:  # fmt: skip
        super().__init__(parts, everyone, socket, client, connect, account)
        self._publishing = _StalePublishing(parts, self.session, self._link, made_at)
        seconds = (parts.host.wall_clock() - made_at) / 1000
        sentence = (
            f"{self.session} has connected again while its connection from {client.host} waited for {seconds:.0f} s; "
            "of the old connection, only messages with QoS 0 are stored"
        )
        parts.events.log("mqtt_stale", self.session.key, sentence, "info")

    def _open(self, connect: Connect, account: Account) -> tuple[Session, bool]:
        session = Session(session_key(account.user.name, connect.client_id), account, b"")
        session.holder = holder_of(session.key, self.client.host)
        self._parts.presence.admission.check_connection(session.holder)
        self._parts.presence.admission.connected.add(session.holder[:2], 1)
        session.link = self._link
        if (present := self._parts.presence.sessions.get(session.key)) is not None:
            session.token = present.token
            session.no_local_count = present.no_local_count
        return session, False

    def _accept(self, _connack: bytes) -> None:
        self._is_blocked = False

    def _carry_out(self, first: int, body: bytes, now: int) -> bool:
        if first >> 4 == DISCONNECT:
            self.end(None)
        return first >> 4 != PUBLISH or super()._carry_out(first, body, now)

    def on_tick(self, now: float) -> None:
        """Ends the connection after `READ_S` in which no limit has held it up."""
        if self._is_blocked:
            self._heard_at = now
        elif now - self._heard_at >= READ_S:
            self.end(None)

    def _on_disconnect(self, first: int, body: bytes) -> None:
        pass

    def _leave(self, _refusal: Refusal | None) -> None:
        self._parts.presence.admission.connected.add(self.session.holder[:2], -1)


class _LatePublishing(Publishing):
    """Drops stale messages with QoS 1 or 2. Stores the others, without their retain flag if they are overtaken."""

    __slots__ = ("_made_at", "_parts")

    def __init__(self, parts: Parts, session: Session, link: Link, made_at: int) -> None:
        super().__init__(parts.log, parts.changes, parts.denials, parts.limits, session, link)
        self._parts = parts
        self._made_at = made_at

    def take_simple(self, _data: bytes, _start: int, _end: int, _now: int) -> bool:
        return False

    def on_publish(self, packet: Publish, now: int) -> None:
        if Property.TOPIC_ALIAS in packet.properties:  # later messages may use the alias of a dropped message
            packet.topic = self._resolve_alias(packet.properties[Property.TOPIC_ALIAS], packet.topic)
        if not (packet.qos and self._is_stale(packet)):
            super().on_publish(packet, now)
            return
        sentence = f"an old connection of {self._session} has an unacknowledged message for {shown(packet.topic)}"
        sentence += ", which is dropped"
        self._parts.events.on_dropped("stale", self._session.key, sentence)

    def _is_stale(self, packet: Publish) -> bool:
        return self._is_overtaken(packet)

    def _is_overtaken(self, packet: Publish) -> bool:
        return packet.retain and self._last_retained_at(packet.topic) > self._made_at

    def _write_of(self, packet: Publish, now: int) -> Write:
        packet.retain = packet.retain and not self._is_overtaken(packet)
        write = super()._write_of(packet, now)
        write.headers += ((LATE, b"%d" % max(0, now - self._made_at)),)
        write.size = record_size(write.key, write.value, write.headers)
        return write

    def _last_retained_at(self, topic: bytes) -> int:
        """Returns when the newest message with the retain flag was sent for an MQTT topic; 0 if none is known."""
        parts = self._parts
        newest = parts.log.origins.newest_retained(topic) or parts.retained.messages.get(topic)
        return parts.history.clears.of(topic) if newest is None else sent_at(newest.timestamp, newest.headers)


class _StalePublishing(_LatePublishing):
    """Takes all messages as stale."""

    __slots__ = ()

    def _is_stale(self, _packet: Publish) -> bool:
        return True
