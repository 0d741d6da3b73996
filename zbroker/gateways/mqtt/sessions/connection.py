"""Reads and carries out the packets of one client that has logged in, and ends its connection.

Packets are carried out in the order of their arrival. If one has to wait, as for a commit, for the user's rate or for
memory, the connection is *blocked*: that packet and all later ones stay in `_unread`, and soon the socket is no longer
read, which slows the client down. The keep-alive does not run meanwhile.

The exception is *early packets*, which the client has sent before its CONNACK. Some clients send older messages only
after the CONNACK, so the early packets may be held until those have passed; see `early`.

When the connection ends, this module says whether the end is *doubted*: whether the server, a standby or the cluster
may have caused it. `wills` then gives the client time to return, so that a healthy device is not reported as dead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from zbroker.base.units import Address
from zbroker.gateways.mqtt.clock import AFTERMATH_S, PAUSE_S
from zbroker.gateways.mqtt.interfaces import Socket
from zbroker.gateways.mqtt.sessions.accounts import Account
from zbroker.gateways.mqtt.sessions.early import WAIT_FACTOR, WAIT_MAX_S, EarlyPackets, first_early_id
from zbroker.gateways.mqtt.sessions.intake import PATIENCE_S
from zbroker.gateways.mqtt.sessions.link import Link
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.publishing import Publishing
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.sessions.standby import Standby
from zbroker.gateways.mqtt.sessions.wills import Departure
from zbroker.gateways.mqtt.snapshot import owner_in
from zbroker.gateways.mqtt.wire import decoding, encoding
from zbroker.gateways.mqtt.wire.decoding import (
    DISCONNECT,
    MQTT_5,
    PINGREQ,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    SIMPLE_PUBACK,
    SIMPLE_PUBLISH,
    SUBSCRIBE,
    UNSUBSCRIBE,
    Connect,
)
from zbroker.gateways.mqtt.wire.fields import check_length, find_body
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, protocol_error

UNREAD_MAX = 64 << 10
"""While a connection waits, the socket is read up to here, so that the end of a quiet client is noticed.

A larger packet first has to reserve its memory with `Intake`.
"""
CHECK_S = 0.25
"""How often `on_tick` is called."""
_ACKS = (PUBACK, PUBREC, PUBCOMP)
_ORDINARY_ENDS = (Reason.TAKEN_OVER, Reason.SHUTTING_DOWN, Reason.KEEP_ALIVE_TIMEOUT)


class Connection:
    """The receiver of a client's socket, from its CONNECT on."""

    __slots__ = (
        "_all", "_began_at", "_early", "_has_connack", "_has_disconnected", "_has_ended", "_has_heard", "_heard_at",
        "_is_blocked", "_is_doubted", "_is_in_intake", "_is_stopping", "_link", "_made_at", "_needed", "_packet_max",
        "_parts", "_publishing", "_socket", "_standby", "_unread", "_was_kept_waiting", "client", "session",
    )  # fmt: skip

    def __init__(
        self, parts: Parts, everyone: dict[Connection, None], socket: Socket, client: Address, connect: Connect,
        account: Account,
    ) -> None:  # fmt: skip
        """Opens the session, and answers the CONNECT. Raises `Refusal`."""
        self.client = client
        self._standby: Standby | None = None
        self._parts = parts
        self._all = everyone
        self._socket = socket
        self._link = Link(parts.links, socket, connect, parts.limits)
        self._packet_max = min(parts.log.record_max, encoding.PACKET_MAX - 5)
        self._unread = bytearray()
        self._needed = 0
        self._was_kept_waiting = False
        self._early: EarlyPackets | None = None
        self._made_at: float | None = None
        """By the host's clock. It is set only until the bytes from before the CONNACK are read."""
        self._is_blocked = True
        self._is_stopping = self._is_in_intake = False
        self._has_connack = self._has_heard = self._has_disconnected = self._has_ended = self._is_doubted = False
        self._began_at = self._heard_at = parts.clock.now()
        if len(self._connack(connect, b"-" * 23, is_present=False)) > self._link.packet_max:
            raise Refusal(Reason.TOO_LARGE, "its Maximum Packet Size is too small for a CONNACK")
        self.session, is_present = self._open(connect, account)
        self._publishing = Publishing(parts.log, parts.changes, parts.denials, parts.limits, self.session, self._link)
        self._link.on_room = partial(parts.delivering.drain, self.session)
        self._link.end = self.end
        everyone[self] = None
        socket.receiver = self
        self._accept(self._connack(connect, owner_in(self.session.key)[1], is_present=is_present))

    def _open(self, connect: Connect, account: Account) -> tuple[Session, bool]:
        return self._parts.presence.open(connect, account, self._link, self.client)

    def note_relay(self, standby: Standby | None) -> None:
        """Notes that a standby relays the connection. `standby` is None if this server gets no beats from it."""
        self._standby = standby
        self._is_doubted = standby is None

    def note_age(self, seconds: float) -> None:
        """Notes for how long the client has waited so far. Call it before `on_data`."""
        self._made_at = self._parts.host.clock() - seconds
        self._was_kept_waiting = seconds >= PAUSE_S

    def _connack(self, connect: Connect, client_id: bytes, *, is_present: bool) -> bytes:
        parts = self._parts
        properties: dict[Property, Any] = {
            Property.RECEIVE_MAXIMUM: parts.limits.uncommitted_messages,
            Property.TOPIC_ALIAS_MAXIMUM: parts.limits.topic_aliases,
            Property.MAXIMUM_PACKET_SIZE: self._packet_max,
        }
        if not connect.client_id:
            properties[Property.ASSIGNED_CLIENT_ID] = client_id
        return encoding.connack(connect.version, is_present, properties)

    def _accept(self, connack: bytes) -> None:
        parts = self._parts
        must_wait = parts.changes.concerns(self.session)
        if must_wait:
            self._link.hold()
            parts.saver.save_now(self.session.key, self._on_saved)
        self._link.send(connack)
        self._has_connack = not must_wait
        self._is_blocked = must_wait
        parts.sending.on_connected(self.session)
        parts.delivering.drain(self.session)

    def _on_saved(self) -> None:
        self._has_connack = True
        self._link.release()
        self._resume_soon()

    # Reading ---

    def on_data(self, data: bytes) -> None:
        """See `Receiver`."""
        self._has_heard = True
        if not (self._unread or self._is_blocked):
            self._read(data)
            return
        self._unread += data
        if not self._is_blocked:
            self._read_unread()
        elif len(self._unread) >= UNREAD_MAX:
            self._socket.set_reading(False)

    def on_end(self) -> None:
        """See `Receiver`. Packets that wait are still carried out."""
        self._has_ended = True
        self._is_doubted |= self._parts.is_troubled() or not self._has_connack
        # A client that gives up waiting may do so while its CONNACK is on the way.
        self._is_doubted |= self._was_kept_waiting and self._parts.clock.now() < self._began_at + AFTERMATH_S
        if not self._is_blocked or not self._unread:
            self._finish()

    def _finish(self) -> None:
        """Ends a connection whose client has hung up, once its early packets are carried out."""
        if self._early is None:
            self.end(None)
        else:
            self._release_early()

    def on_drained(self) -> None:
        """See `Receiver`."""
        self._link.on_written()

    def block(self) -> None:
        """Reads no more packets, because the server stops."""
        self._is_blocked = self._is_stopping = True

    def _resume_soon(self) -> None:
        self._parts.host.call_later(0, self._resume)

    def _resume(self) -> None:
        if self._is_stopping or not self._link.is_open:
            return
        self._is_blocked = False
        self._read_unread()
        if self._has_ended and not self._is_blocked:
            self._finish()
        elif self._link.is_open and (not self._is_blocked or len(self._unread) < UNREAD_MAX):
            self._socket.set_reading(True)

    def _read_unread(self) -> None:
        if len(self._unread) >= self._needed:
            data = bytes(self._unread)
            self._unread.clear()
            self._read(data)

    def _read(self, data: bytes) -> None:
        link = self._link
        now = self._parts.host.wall_clock()
        at = self._needed = 0
        size = len(data)
        early = self._early if self._made_at is None else self._find_early(data, self._made_at)
        try:
            while at < size and link.is_open and (body := find_body(data, at)) is not None:
                start, end = body
                if start - at > 2:
                    self._check_length(data, at, start, end)
                if end > size:
                    self._needed = end - at
                    break
                first = data[at]
                if early is not None:
                    if not self._hold_or_carry_out(early, data[at:end], data[start:end], now):
                        self._is_blocked = True
                        break
                    at = end
                    if early.is_due:
                        break
                elif first == SIMPLE_PUBLISH and self._publishing.take_simple(data, start, end, now):
                    at = end
                elif first == SIMPLE_PUBACK and (taken := self._parts.sending.take_simple_acks(self.session, data, at)):
                    at += taken
                elif self._carry_out(first, data[start:end], now):
                    at = end
                else:
                    self._is_blocked = True
                    break
        except Refusal as refusal:
            self.end(refusal)
        if at < size and link.is_open:
            self._unread += memoryview(data)[at:]
        self._after_reading(has_advanced=at > 0)

    def _after_reading(self, *, has_advanced: bool) -> None:
        link = self._link
        if self._is_in_intake and has_advanced:
            self._leave_intake()
        if self._early is not None and self._early.is_due and not self._is_blocked:
            self._release_early()
        if self._needed > UNREAD_MAX:
            self._is_in_intake = True
            self._is_blocked = not self._parts.intake.reserve(
                link, self.session.holder, self._needed, self._resume_soon
            )
        if link.is_open and (self.session.is_waiting or self.session.shares):
            self._parts.delivering.drain(self.session)

    def _leave_intake(self) -> None:
        self._is_in_intake = False
        self._parts.intake.release(self._link)

    def _check_length(self, data: bytes, at: int, start: int, end: int) -> None:
        if self._link.version == MQTT_5:
            check_length(data, at, start)
        if end - at > self._packet_max:
            sentence = f"a packet has {end - at:,} bytes, and the topics take {self._packet_max:,} (max_batch)"
            raise Refusal(Reason.TOO_LARGE, sentence)

    def _carry_out(self, first: int, body: bytes, now: int) -> bool:
        """Carries out a packet. Returns False if it has to wait, and then sees to it that reading goes on later."""
        kind = first >> 4
        version = self._link.version
        if kind == PUBLISH:
            if not self._may_publish(len(body)):
                return False
            self._publishing.on_publish(decoding.decode_publish(first, body, version), now)
        elif kind in _ACKS:
            packet_id, reason = decoding.decode_ack(first, body, version)
            self._parts.sending.on_ack(self.session, kind, packet_id, reason)
        elif kind == PUBREL:
            self._publishing.on_release(decoding.decode_ack(first, body, version)[0])
        elif kind == PINGREQ:
            decoding.decode_ping(first, body, version)
            self._link.send_ahead(encoding.PINGRESP)
        elif kind in (SUBSCRIBE, UNSUBSCRIBE):
            return self._change_subscriptions(first, body)
        elif kind == DISCONNECT:
            self._on_disconnect(first, body)
            self.end(None)
        else:
            raise protocol_error(f"a client that is connected cannot send a packet of type {kind}")
        return True

    def _has_room_for(self, size: int) -> bool:
        """Returns whether a message fits into the limit of uncommitted bytes, or into this client's reserve."""
        log = self._parts.log
        return log.origins.admits(self.session.holder, size, log.size, self._parts.limits)

    def _may_publish(self, size: int) -> bool:
        parts = self._parts
        account = self.session.account
        if len(self._publishing.unacknowledged) >= parts.limits.uncommitted_messages:
            self._publishing.on_progress = self._resume_soon
        elif parts.log.size + size > parts.limits.uncommitted_bytes and not self._has_room_for(size):
            parts.log.after_commit(self._resume_soon)
        elif account.user.rate and (seconds := account.spend(size, parts.clock.now())):
            parts.host.call_later(min(seconds, 1.0), self._resume)
        else:
            return True
        return False

    def _change_subscriptions(self, first: int, body: bytes) -> bool:
        if self._publishing.unacknowledged:  # its own earlier messages must meet its earlier subscriptions
            self._publishing.on_progress = self._resume_soon
            return False
        parts = self._parts
        if first >> 4 == SUBSCRIBE:
            request = decoding.decode_subscribe(first, body, self._link.version, is_bridge=self._link.is_bridge)
            parts.subscriptions.on_subscribe(self.session, request)
        else:
            packet_id, filters = decoding.decode_unsubscribe(first, body, self._link.version)
            parts.subscriptions.on_unsubscribe(self.session, packet_id, filters)
        parts.delivering.drain(self.session)
        return True

    # Packets from before the CONNACK ---

    def _find_early(self, data: bytes, made_at: float) -> EarlyPackets | None:
        """Begins the wait for older messages, if the bytes from before the CONNACK call for it."""
        host = self._parts.host
        self._made_at = None
        with contextlib.suppress(Refusal):
            if (first_id := first_early_id(_packets_in(data), self._link.version)) is not None:
                self._early = EarlyPackets(self._link.version, first_id, len(data))
                seconds = min(WAIT_FACTOR * (host.clock() - made_at), WAIT_MAX_S)
                host.call_later(seconds, partial(self._check_early, (0, 0)))
        return self._early

    def _hold_or_carry_out(self, early: EarlyPackets, packet: bytes, body: bytes, now: int) -> bool:
        """Holds a packet behind the early packets, or lets it pass them. Returns as `_carry_out` does."""
        return early.take(packet, body) or self._carry_out(packet[0], body, now)

    def _check_early(self, former_progress: tuple[int, int]) -> None:
        """Releases the early packets, unless older messages may still be arriving."""
        if self._early is None:
            return
        progress = self._early.passed, len(self._unread)
        if self._is_blocked or progress != former_progress:
            self._parts.host.call_later(WAIT_MAX_S, partial(self._check_early, progress))
        else:
            self._release_early()

    def _release_early(self) -> None:
        self._put_back_early()
        self._is_blocked = True
        self._resume_soon()

    def _put_back_early(self) -> None:
        if self._early is not None:
            self._unread[:0] = self._early.held
            self._early = None
            self._needed = 0

    # The end ---

    def on_tick(self, now: float) -> None:
        """Ends the connection of a client that is silent, or does not read. Silence counts only while it is read."""
        keep_alive = self.session.keep_alive
        if self._has_heard or self._is_blocked or self._early is not None:
            self._has_heard = False
            self._heard_at = now
        elif keep_alive and now - self._heard_at >= 1.5 * keep_alive:  # [MQTT-3.1.2-22]
            self.end(
                Refusal(Reason.KEEP_ALIVE_TIMEOUT, f"it was silent for 1.5 times its keep-alive of {keep_alive} s")
            )
        if self._link.is_flooded:
            self.end(Refusal(Reason.QUOTA_EXCEEDED, "it does not read the answers to its packets"))
        elif self._is_in_intake and not self._is_blocked and self._parts.intake.is_overdue(self._link):
            sentence = f"it has not finished a large packet within {PATIENCE_S:.0f} s, and those of others wait"
            self.end(Refusal(Reason.QUOTA_EXCEEDED, sentence))

    def end(self, refusal: Refusal | None) -> None:
        """Ends the connection. Without a refusal, the client has ended it."""
        link = self._link
        if not link.is_open:
            return
        parts = self._parts
        if refusal is not None and refusal.reason not in _ORDINARY_ENDS:
            parts.events.on_refused(f"{self.session} at {self.client.host}", refusal, was_accepted=True)
        # No DISCONNECT may precede the CONNACK [MQTT-3.14.0-1].
        link.close(
            encoding.disconnect(link.version, refusal, link.packet_max) if refusal and self._has_connack else b""
        )
        self._put_back_early()
        if refusal is not None and refusal.reason is Reason.TAKEN_OVER:
            self._publish_unread()
        self._find_disconnect()
        del self._all[self]
        if self._is_in_intake:
            self._leave_intake()
        self._leave(refusal)

    def _leave(self, refusal: Refusal | None) -> None:
        self._parts.presence.on_left(self.session, self._departure(refusal))

    def _departure(self, refusal: Refusal | None) -> Departure:
        heard_at = max(self._began_at, self._heard_at - AFTERMATH_S)
        if self._has_disconnected or (refusal is not None and refusal.reason not in _ORDINARY_ENDS):
            return Departure(heard_at=heard_at, is_doubted=False)
        is_stopping = refusal is not None and refusal.reason is Reason.SHUTTING_DOWN
        if is_stopping or self._is_doubted or not self._has_connack or self._parts.is_troubled():
            return Departure(heard_at=heard_at, is_doubted=True)
        return Departure(heard_at=heard_at, is_doubted=self._standby is not None, standby=self._standby)

    def _on_disconnect(self, first: int, body: bytes) -> None:
        reason, expiry = decoding.decode_disconnect(first, body, self._link.version)
        session = self.session
        if expiry and not session.expiry:
            raise protocol_error("DISCONNECT has a session expiry interval, and CONNECT had none")
        if expiry is not None and expiry != session.expiry:
            session.expiry = expiry
            self._parts.saver.save_now(session.key)
        if reason == Reason.SUCCESS:  # any other reason leaves the will in force [MQTT-3.14.4-3]
            self._parts.wills.withdraw(session)
        self._has_disconnected = True

    def _publish_unread(self) -> None:
        """Stores the messages that still wait to be read. A client that hung up at once will not repeat them."""
        parts = self._parts
        account = self.session.account
        with contextlib.suppress(Refusal):
            for first, body in _packets_in(bytes(self._unread)):
                if first >> 4 == DISCONNECT or not self._has_room_for(len(body)):
                    return
                if account.user.rate and account.spend(len(body), parts.clock.now()):
                    return
                if first >> 4 == PUBLISH:
                    packet = decoding.decode_publish(first, body, self._link.version)
                    self._publishing.on_publish(packet, parts.host.wall_clock())

    def _find_disconnect(self) -> None:
        """Looks for a DISCONNECT among the packets that will not be carried out any more."""
        with contextlib.suppress(Refusal):
            for first, body in _packets_in(bytes(self._unread)):
                if first >> 4 == DISCONNECT:
                    self._on_disconnect(first, body)
                    break
        self._unread.clear()


def _packets_in(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while (body := find_body(data, at)) is not None and body[1] <= len(data):
        yield data[at], data[body[0] : body[1]]
        at = body[1]
