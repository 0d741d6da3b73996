"""Opens, keeps and ends MQTT sessions, as their clients connect and leave.

A client id of one user has at most one session, and a session at most one connection: a new connection ends the former
one. When its client leaves, a session ends at once if its expiry interval is 0. Otherwise it is *absent*: it keeps its
subscriptions and collects messages, until the client returns or the interval is over.
"""

from __future__ import annotations

from zbroker.base.units import Address
from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.messages import headers_of, record_size, value_of
from zbroker.gateways.mqtt.sessions.accounts import Account
from zbroker.gateways.mqtt.sessions.admission import Admission
from zbroker.gateways.mqtt.sessions.backlog import Backlog
from zbroker.gateways.mqtt.sessions.census import least_size
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.delivering import Delivering
from zbroker.gateways.mqtt.sessions.link import Link
from zbroker.gateways.mqtt.sessions.sending import Sending
from zbroker.gateways.mqtt.sessions.session import Session, holder_of
from zbroker.gateways.mqtt.sessions.subscriptions import Subscriptions
from zbroker.gateways.mqtt.sessions.twins import Twins
from zbroker.gateways.mqtt.sessions.wills import Departure, Wills
from zbroker.gateways.mqtt.snapshot import Will, session_key
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.wire.decoding import MQTT_5, MQTT_311, Connect
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal

FOREVER = 0xFFFF_FFFF
"""The expiry interval of a session that does not expire."""


class Presence:
    """All sessions.

    Attributes:
        sessions: by key.
        absent: those without a connection.
    """

    def __init__(
        self, log: Log, changes: Changes, subscriptions: Subscriptions, sending: Sending, delivering: Delivering,
        wills: Wills, clock: RunClock, limits: Limits,
    ) -> None:  # fmt: skip
        self.sessions: dict[bytes, Session] = {}
        self.absent: dict[Session, None] = {}
        self.admission = Admission(changes, log.requests.events, limits, clock, self.discard)
        subscriptions.give_up_abandoned = self.admission.give_up_abandoned
        self._twins = Twins(changes.saver, log.requests.events, clock)
        self._host = log.requests.tasks.host
        self._log = log
        self._changes = changes
        self._subscriptions = subscriptions
        self._sending = sending
        self._delivering = delivering
        self._wills = wills
        self._clock = clock

    def open(self, connect: Connect, account: Account, link: Link, address: Address) -> tuple[Session, bool]:
        """Gives a connection its session. Returns the session, and whether it was there before. Raises `Refusal`."""
        key = session_key(account.user.name, connect.client_id or self._new_client_id(connect))
        expiry = connect.properties.get(Property.SESSION_EXPIRY, 0)
        if connect.version != MQTT_5 and not connect.clean_start:
            expiry = FOREVER
        will = _will_of(connect)
        self._admit(key, address, will, is_saved=bool(expiry) or will is not None)
        session = self._take_over(key, clean_start=connect.clean_start)
        is_present = session is not None
        if session is None:
            session = self.sessions[key] = Session(key, account, self._host.new_token().encode())
            self._changes.forget(key)  # an ended session whose will is being written
        self.absent.pop(session, None)
        self._subscriptions.hand_over(session, holder_of(key, address.host))
        self.admission.connected.add(session.holder[:2], 1)
        session.address = address
        session.link = link
        session.absent_since = None
        session.expiry = expiry
        session.keep_alive = connect.keep_alive
        session.will = will
        session.live_from = self._log.applied()
        session.is_waiting = is_present
        self._changes.track(session)
        self._subscriptions.on_presence(session)
        self._wills.on_connected(session)
        return session, is_present

    def on_left(self, session: Session, departure: Departure) -> None:
        """Notes that a session's connection has ended."""
        self.admission.connected.add(session.holder[:2], -1)
        session.link = None
        session.absent_since = self._clock.now()
        session.to_repeat.clear()
        session.backlog.unload()
        for cursor in session.retained_cursors.values():
            cursor.messages = None
        lenders = self._sending.give_back(session)
        self._subscriptions.on_presence(session)
        self._wills.on_left(session, departure)
        if session.expiry:
            self.absent[session] = None
            self._changes.track(session)
        else:
            self._end(session)
        for share in lenders:
            self._delivering.drain(share)

    def expire(self) -> None:
        """Ends the sessions that have been absent for their expiry interval."""
        now = self._clock.now()
        for session in [session for session in self.absent if self._has_expired(session, now)]:
            self._end_expired(session)
        self._twins.expire()

    def discard(self, session: Session) -> None:
        """Ends an absent session before its time. A will that still waits is published, as at any end of a session."""
        if self.sessions.get(session.key) is session:
            self._end(session)
        self._wills.publish_now(session.key)
        self._changes.census.discard(session.key)

    def _has_expired(self, session: Session, now: float) -> bool:
        if session.absent_since is None or session.expiry == FOREVER:
            return False
        return now - session.absent_since >= session.expiry

    def _end_expired(self, session: Session) -> None:
        if count := session.waiting_count:
            more = " or more" if session.backlog.behind else ""
            sentence = f"the session of {session} has expired; waiting messages: {count:,}{more}"
            self._log.requests.events.on_dropped("expired", session.key, sentence, count)
        self._end(session)

    def _end(self, session: Session) -> None:
        """Ends a session. Its key stays in the snapshot for as long as its will waits."""
        session.expiry = 0
        self._subscriptions.remove_all(session)
        session.backlog = Backlog()
        session.in_flight.clear()
        del self.sessions[session.key]
        self.absent.pop(session, None)
        self._changes.track(session)

    def _take_over(self, key: bytes, *, clean_start: bool) -> Session | None:
        """Ends what the client id has had before. Returns its session if that goes on."""
        former = self.sessions.get(key)
        if former is not None and former.link is not None:
            former.link.end(Refusal(Reason.TAKEN_OVER, "another connection has the same client id"))
        former = self.sessions.get(key)
        if former is not None and self._has_expired(former, self._clock.now()):
            self._end_expired(former)
        elif former is not None and clean_start:
            self._end(former)
        self._wills.on_return(key, keeps_session=key in self.sessions)  # that cancels a delayed will [MQTT-3.1.3-9]
        return self.sessions.get(key)

    def _new_client_id(self, connect: Connect) -> bytes:
        if connect.version != MQTT_5 and not (connect.version == MQTT_311 and connect.clean_start):
            raise Refusal(Reason.INVALID_CLIENT_ID, "it has no client id, which only a clean session of 3.1.1 may lack")
        return b"zbroker" + self._host.new_token().encode()

    def _admit(self, key: bytes, address: Address, will: Will | None, *, is_saved: bool) -> None:
        """Applies the limits to a client, and notes if it takes over a live connection. Raises `Refusal`."""
        holder = holder_of(key, address.host)
        former = self.sessions.get(key)
        if former is None or former.link is None:
            self.admission.check_connection(holder)
        if will is not None:
            self._check_size(will)
        if is_saved:
            self.admission.make_room(key, holder, least_size(key, will))
        if former is not None and former.link is not None:
            self._twins.on_take_over(former, address)

    def _check_size(self, will: Will) -> None:
        writer = self._log.writer_of[will.topic]
        limit = min(writer.record_max, self._changes.saver.writer.record_max // 8)
        if (size := record_size(will.topic, will.value, will.headers)) > limit:
            raise Refusal(Reason.TOO_LARGE, f"its will has {size:,} bytes, and the topics take {limit:,} (max_batch)")


def _will_of(connect: Connect) -> Will | None:
    if (will := connect.will) is None:
        return None
    return Will(will.topic, value_of(will), headers_of(will), will.properties.get(Property.WILL_DELAY, 0))
