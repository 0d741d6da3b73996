"""Decides when a client's will is published, and keeps a fault of the cluster from reporting devices as dead.

A *will* is the message that an MQTT client leaves with the server, to be published if its connection ends without
DISCONNECT. But connections also end when the server fails over or stalls, and the wills of healthy devices would then
raise false alarms. So an end that the cluster may have caused is *doubted*, and its will gets a *grace*: it waits for
1.5 times the client's keep-alive, and at least `GRACE_MIN_S`, so that the device can connect again.

A client is connected to the active server directly, or through a standby server that *relays* its bytes. A relayed
connection also ends when that standby fails. So it is doubted until the standby's heartbeats show that the standby was
running, without a gap, before and after the end.

=============================================================== ===================================================
the connection that ends without DISCONNECT                     its will
=============================================================== ===================================================
is direct                                                       is published after the delay that the client has set
is relayed, and the standby's heartbeats have no gap            the same
is relayed, and they have a gap or have ended                   gets the grace
ends while the cluster stalls, or the server pauses or stops    gets the grace
ends before its CONNACK, or just after a CONNACK that came late gets the grace
was with the server that was active before this one             gets the grace
=============================================================== ===================================================

A doubted will is cancelled when its client id returns, or when its user connects with the same will topic, as a device
does that takes a new client id each time. For example, a device with a keep-alive of 60 s loses its connection in a
fail-over. If it is back within 90 s, nobody gets its will.
"""

from __future__ import annotations

from functools import partial
from math import inf

import msgspec

from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.messages import CLIENT, RETAIN, TRUE, record_size
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.denials import Denials
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.sessions.standby import Standby
from zbroker.gateways.mqtt.snapshot import Will
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.writer import Write

GRACE_MIN_S = 30.0
"""The shortest grace. A longer one gives devices more time to return, but reports the dead ones later."""
GRACE_KEEP_ALIVES = 1.5
"""The grace in keep-alive intervals. MQTT lets a server take a client for dead after the same time."""

Subject = tuple[str, bytes]
"""A will's user and MQTT topic."""


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """How a connection has ended.

    Attributes:
        heard_at: by the server's `RunClock`, a moment before the client's last sign of life.
        is_doubted: the cluster may be the cause.
        standby: the standby that has relayed it, if its heartbeats can remove that doubt.
    """

    heard_at: float
    is_doubted: bool
    standby: Standby | None = None


class _Pending(msgspec.Struct):
    """A will that waits. `delay_end` is when it is due without a grace."""

    session: Session
    will: Will
    delay_end: float
    is_doubted: bool
    due: float = inf


class Wills:
    """The wills of clients that have left.

    A session has at most one will in `_pending`, and `_doubted` lists exactly those of them that are doubted. A waiting
    will is never due before its `delay_end`. A will stays in its saved session until it is cancelled, its write has
    ended or its client has connected again, so the next server inherits a will that this one has not published.
    """

    def __init__(self, log: Log, changes: Changes, denials: Denials, clock: RunClock) -> None:
        self._log = log
        self._changes = changes
        self._denials = denials
        self._clock = clock
        self._pending: dict[bytes, _Pending] = {}
        self._doubted: dict[Subject, dict[bytes, None]] = {}
        self._newest: dict[Subject, tuple[Session, float]] = {}
        """The session that has connected last with such a will, and when."""

    def on_return(self, key: bytes, *, keeps_session: bool) -> None:
        """Settles the waiting will of a client id that connects again."""
        if (pending := self._pending.get(key)) is None:
            return
        if pending.is_doubted or (keeps_session and self._clock.now() < pending.due):
            self._cancel(pending)
        else:
            self._publish(pending)

    def on_connected(self, session: Session) -> None:
        """Notes a session's new will."""
        if session.will is not None:
            subject = _subject(session, session.will)
            self._newest[subject] = session, self._clock.now()
            for key in list(self._doubted.get(subject, ())):
                self._cancel(self._pending[key])

    def withdraw(self, session: Session) -> None:
        """Removes the will of a client that has sent DISCONNECT, and saves that at once."""
        if session.will is not None:
            self._forget_newest(session, session.will)
            session.will = None
            self._changes.track(session)
            self._changes.saver.save_now(session.key)

    def on_left(self, session: Session, departure: Departure) -> None:
        """Publishes the will of a client that has gone, or has it wait."""
        if (will := session.will) is None:
            return
        now = self._clock.now()
        self._forget_newest(session, will)
        pending = self._add(session, will, now + min(will.delay, session.expiry), departure.is_doubted)
        if not departure.is_doubted:
            self._trust(pending)
        elif self._newest.get(_subject(session, will), (None, -inf))[1] > departure.heard_at:
            self._cancel(pending)  # the device is back already, under another client id
        else:
            # A stalled cluster would keep the device from returning, so the grace begins with the next commit.
            self._changes.saver.save_now(session.key, partial(self._begin_grace, pending))
            if departure.standby is not None:
                departure.standby.confirm(departure.heard_at, partial(self._on_confirmed, pending))

    def _on_confirmed(self, pending: _Pending) -> None:
        if self._pending.get(pending.session.key) is pending:
            self._undoubt(pending)
            self._trust(pending)

    def inherit(self, session: Session) -> None:
        """Gives the will of a session from the snapshot its grace, from now on."""
        if (will := session.will) is not None:
            assert session.absent_since is not None
            self._begin_grace(self._add(session, will, session.absent_since + min(will.delay, session.expiry), True))

    def publish_now(self, key: bytes) -> None:
        """Publishes the waiting will of a session that is deleted, if it has one."""
        if (pending := self._pending.get(key)) is not None:
            self._publish(pending)

    def on_tick(self) -> None:
        """Publishes the wills that are due."""
        now = self._clock.now()
        for pending in [pending for pending in self._pending.values() if pending.due <= now]:
            self._publish(pending)

    def _add(self, session: Session, will: Will, delay_end: float, is_doubted: bool) -> _Pending:
        pending = self._pending[session.key] = _Pending(session, will, delay_end, is_doubted)
        if is_doubted:
            self._doubted.setdefault(_subject(session, will), {})[session.key] = None
        return pending

    def _trust(self, pending: _Pending) -> None:
        pending.due = pending.delay_end
        if pending.due <= self._clock.now():
            self._publish(pending)

    def _begin_grace(self, pending: _Pending) -> None:
        if pending.is_doubted:
            grace = max(GRACE_MIN_S, GRACE_KEEP_ALIVES * pending.session.keep_alive)
            pending.due = max(pending.delay_end, self._clock.now() + grace)

    def _undoubt(self, pending: _Pending) -> None:
        if pending.is_doubted:
            pending.is_doubted = False
            subject = _subject(pending.session, pending.will)
            del self._doubted[subject][pending.session.key]
            if not self._doubted[subject]:
                del self._doubted[subject]

    def _forget_newest(self, session: Session, will: Will) -> None:
        subject = _subject(session, will)
        if self._newest.get(subject, (None, 0))[0] is session:
            del self._newest[subject]

    def _cancel(self, pending: _Pending) -> None:
        self._undoubt(pending)
        del self._pending[pending.session.key]
        self._discharge(pending)
        self._changes.saver.save_now(pending.session.key)

    def _publish(self, pending: _Pending) -> None:
        self._undoubt(pending)
        del self._pending[pending.session.key]
        will = pending.will
        session = pending.session
        headers = will.headers + (((CLIENT, session.token),) if session.no_local_count else ())
        write = Write(
            self._log.requests.tasks.host.wall_clock(), will.topic, will.value, headers,
            record_size(will.topic, will.value, headers), partial(self._on_done, pending), is_will=True,
        )  # fmt: skip
        if session.account.may("publish", will.topic, session.key):
            self._log.append(self._log.writer_of[will.topic], write, session.key)
            self._log.origins.note(write, session.holder, is_retained=(RETAIN, TRUE) in headers)
        else:
            self._denials.keep(session, write)

    def _on_done(self, pending: _Pending, write: Write) -> None:
        if write.error:
            sentence = f"the will of {pending.session} for {shown(write.key)} is dropped: {write.error}"
            self._log.requests.events.on_dropped("too_large", pending.session.key, sentence)
        self._discharge(pending)

    def _discharge(self, pending: _Pending) -> None:
        """Takes a will out of the snapshot, unless its session has a new one by now."""
        if pending.session.will is pending.will:
            pending.session.will = None
            self._changes.track(pending.session)


def _subject(session: Session, will: Will) -> Subject:
    return session.account.user.name, will.topic
