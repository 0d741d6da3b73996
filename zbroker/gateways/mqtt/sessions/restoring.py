"""Rebuilds sessions and retained messages from the snapshot, when a server becomes the active one.

The snapshot may be some seconds old, and the log may have lost records since, as after a restore. So saved offsets that
no longer mean the same records are dropped, and reported. The packet ids of messages with QoS 2 that came after the
last save, the *receipts*, are read from their records' headers, so that a client's repetition is still recognized.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from zbroker.client.records import Record
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.messages import CLIENT, NO_REF, PACKET, Message, Ref, number_in, read_headers
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.session import (
    PACKET_ID_MAX,
    RELEASED,
    Delivery,
    RetainedCursor,
    Session,
    Subscription,
)
from zbroker.gateways.mqtt.snapshot import (
    RETAINED_PREFIX,
    SESSION_PREFIX,
    SHARE_PREFIX,
    Offsets,
    SavedDelivery,
    SavedMessage,
    SavedSession,
    owner_in,
)
from zbroker.gateways.mqtt.wire.fields import is_topic
from zbroker.shared.mqtt.routes import STATE_TOPIC

SLICE_KEYS = 500
"""After so many keys, the heartbeat gets a turn."""
UNSAVED_PACKET_IDS = 20_000
"""The predecessor may have used so many ids since the last save. A late PUBACK must not settle a new message."""


class Restoring:
    """One take-over's work on sessions.

    Args:
        ends: by partition, the offset from which the snapshot's offsets mean other records, or none.
        has_history: False after a restore or a divergence. Clients may since have used their packet ids again.
    """

    def __init__(self, parts: Parts, ends: Offsets, *, has_history: bool) -> None:
        self._parts = parts
        self._ends = ends
        self._has_history = has_history
        self._by_token: dict[bytes | None, tuple[Session, Offsets]] = {}
        self._absences: dict[Session, float | None] = {}
        self._time = 0.0

    async def load(self, values: Mapping[bytes, bytes]) -> None:
        """Loads retained messages, sessions and shared subscriptions. In sorted order, members come first."""
        for count, key in enumerate(sorted(values), 1):
            if not self._load(key, values[key]):
                sentence = f"the MQTT server ignores {shown(key)} in the table {STATE_TOPIC}: its value is malformed"
                self._parts.events.log("mqtt_snapshot", key, sentence)
            if count % SLICE_KEYS == 0:
                await self._parts.log.requests.tasks.sleep(0)

    @property
    def wants_receipts(self) -> bool:
        """Whether any session could have stored a message with QoS 2."""
        return bool(self._by_token)

    def note_receipts(self, partition: str, records: list[Record]) -> None:
        """Takes records of former servers, and notes the packet ids that their sessions were not saved with."""
        for record in records:
            headers = dict(record.headers)
            session, written = self._by_token.get(headers.get(CLIENT), (None, None))
            packet_id = number_in(headers.get(PACKET), PACKET_ID_MAX)
            if session is not None and written is not None and packet_id and record.offset >= written.get(partition, 0):
                session.received[packet_id] = None
                self._parts.changes.save_soon(session)

    def oldest_offsets(self) -> Offsets:
        """Returns the oldest offset in each partition that the server or any session still has to read."""
        oldest = self._parts.log.applied()
        for session in self._parts.changes.saved.values():
            in_flight = (delivery.ref for delivery in session.in_flight.values())
            for partition, offset in (*session.backlog.refs, *session.backlog.behind.items(), *in_flight):
                if partition:
                    oldest[partition] = min(oldest[partition], offset)
        return oldest

    def finish(self, time: float) -> None:
        """Starts the clocks of sessions and wills. `time` is the active time of `positions`."""
        parts = self._parts
        now = parts.clock.now()
        parts.time_offset = max(time, self._time) - now
        for session, absent_since in self._absences.items():
            session.absent_since = now if absent_since is None else absent_since - parts.time_offset
            if absent_since is None:
                parts.saver.lagging[session.key] = None
            parts.wills.inherit(session)
        for session in sorted(self._absences, key=lambda session: session.absent_since or 0.0):
            parts.changes.census.put(session, parts.saver.size_of(session.key))
        for session in (*self._absences, *parts.subscriptions.shares.values()):
            session.known_below = None

    def _load(self, key: bytes, value: bytes) -> bool:
        if key.startswith(RETAINED_PREFIX):
            topic = key.removeprefix(RETAINED_PREFIX)
            if (message := snapshot.decode(value, SavedMessage)) is None or not is_topic(topic):
                return False
            if self._is_lost(message):
                self._parts.saver.lagging[key] = None
            self._parts.retained.put(self._message_of(topic, message), message.holder)
        elif key.startswith((SESSION_PREFIX, SHARE_PREFIX)):
            saved = snapshot.decode(value, SavedSession)
            if saved is None or (saved.will is not None and not is_topic(saved.will.topic)):
                return False
            self._time = max(self._time, saved.time)
            if key.startswith(SESSION_PREFIX):
                self._load_session(key, saved)
            elif (share := self._parts.subscriptions.shares.get(key)) is not None:
                self._load_backlog(share, saved)
            else:
                self._parts.saver.changed[key] = None
        return True

    def _load_session(self, key: bytes, saved: SavedSession) -> None:
        parts = self._parts
        session = Session(key, parts.accounts.get(owner_in(key)[0]), saved.token, saved.host)
        session.expiry = saved.expiry
        session.keep_alive = saved.keep_alive
        session.will = saved.will
        session.connected_at = saved.connected_at
        parts.changes.saved[key] = session
        self._absences[session] = saved.absent_since
        if not saved.expiry:
            return
        parts.presence.sessions[key] = session
        parts.presence.absent[session] = None
        session.last_packet_id = saved.last_packet_id + UNSAVED_PACKET_IDS
        self._load_backlog(session, saved)
        for delivery in saved.in_flight:
            self._load_delivery(session, delivery)
        for one in saved.subscriptions:
            starts = None if one.starts is None else self._clipped(one.starts)
            subscription = Subscription(one.options, (one.identifier,) if one.identifier else (), starts)
            parts.subscriptions.add(session, one.filter, subscription)
            if one.retained_after is not None:
                parts.subscriptions.add_retained_cursor(session, one.filter, RetainedCursor(one.retained_after, {}))
        for share in session.shares.values():  # in case the former server has ended before it could save the share
            share.known_below = share.known_below or session.known_below
        if self._has_history:
            session.received = dict.fromkeys(saved.received)
            self._by_token[saved.token] = session, saved.written
        else:
            parts.changes.save_soon(session)

    def _load_backlog(self, session: Session, saved: SavedSession) -> None:
        refs = [(partition, offset) for partition, offsets in saved.backlog for offset in offsets]
        session.backlog.refs.extend(ref for ref in refs if self._exists(session, ref))
        session.backlog.behind = self._clipped(saved.behind)
        session.known_below = self._clipped(saved.positions)
        session.is_waiting = True

    def _load_delivery(self, session: Session, saved: SavedDelivery) -> None:
        ref = saved.place, saved.offset
        if saved.retained is not None:
            content = self._message_of(*saved.retained)
            session.in_flight[saved.packet_id] = Delivery(NO_REF, saved.qos, saved.retain, saved.identifiers, content)
            session.content_bytes += content.size
        elif saved.qos and self._exists(session, ref):
            session.in_flight[saved.packet_id] = Delivery(ref, saved.qos, saved.retain, saved.identifiers)
        elif saved.qos != 1:
            session.in_flight[saved.packet_id] = RELEASED

    def _exists(self, session: Session, ref: Ref) -> bool:
        partition, offset = ref
        if offset < self._ends.get(partition, 0):
            return True
        sentence = f"{session} has lost waiting messages: {partition} no longer has their records"
        self._parts.events.on_dropped("deleted", session.key, sentence)
        self._parts.changes.save_soon(session)
        return False

    def _clipped(self, offsets: Offsets) -> Offsets:
        return {
            partition: min(offset, self._ends[partition])
            for partition, offset in offsets.items()
            if partition in self._ends
        }

    def _is_lost(self, saved: SavedMessage) -> bool:
        """Returns whether a retained message's offset may now be that of a later record."""
        return saved.offset >= self._ends.get(saved.place, inf)

    def _message_of(self, topic: bytes, saved: SavedMessage) -> Message:
        message = Message(NO_REF, saved.timestamp, topic, saved.payload, saved.headers)
        read_headers(message, is_own=False)
        message.is_refused_will = saved.is_refused_will
        message.saved_ref = saved.place, -1 if self._is_lost(saved) else saved.offset
        return message
