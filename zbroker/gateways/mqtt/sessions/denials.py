"""Handles messages that their user has no right to publish, and remembers who has lately sent one, for a finding.

Before MQTT 5, a server cannot refuse a single message with QoS 1 or 2: it can only acknowledge it. Nothing acknowledged
may be lost, so such a message is stored in a topic for administrators, and so is a forbidden will. Other forbidden
messages are dropped. The device may never notice either, which is why the node reports the user.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice
from typing import NamedTuple

from zbroker.gateways.mqtt.messages import ERROR, ORIGIN, USER, record_size
from zbroker.gateways.mqtt.sessions.accounts import Account
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.writer import Write
from zbroker.shared.mqtt.report import Denial
from zbroker.shared.security.rights import forbidden
from zbroker.shared.topics import FORBIDDEN_TOPIC

KEPT_S = 24 * 3600.0
"""For how long a user is reported after its last forbidden message. Many meters report only once a day."""
USERS_MAX = 1000
REPORTED_MAX = 10
TOPIC_SHOWN = 200


class _Latest(NamedTuple):
    """A user's latest forbidden message, and its counts."""

    topic: bytes
    session_key: bytes
    at: float
    messages: int
    stored: int


class Denials:
    """The users that have lately sent forbidden messages."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._host = log.requests.tasks.host
        self._latest: dict[Account, _Latest] = {}
        """The most recent last."""

    def drop(self, session: Session, topic: bytes) -> None:
        """Notes a forbidden message that gets no acknowledgement, or one that says so."""
        self._note(session, topic, is_stored=False)

    def keep(self, session: Session, write: Write) -> None:
        """Has a forbidden message stored for administrators."""
        user = session.account.user.name
        self._note(session, write.key, is_stored=True)
        write.headers += (
            (USER, user.encode()),
            (ORIGIN, self._log.routing.topic_of[write.key].encode()),  # an erasure in that topic finds it by this
            (ERROR, f"user {user} may not publish to this MQTT topic".encode()),
        )
        write.size = record_size(write.key, write.value, write.headers)
        self._log.append_forbidden(write)
        self._log.origins.note(write, session.holder, is_retained=False)

    def _note(self, session: Session, topic: bytes, *, is_stored: bool) -> None:
        account = session.account
        user = account.user.name
        fate = f"set aside in the topic {FORBIDDEN_TOPIC}" if is_stored else "dropped"
        sentence = f"forbidden: a message is {fate}: {forbidden(user, 'publish', topic.decode())}"
        self._log.requests.events.on_dropped("forbidden", (user, topic), sentence)
        before = self._latest.pop(account, None)
        messages, stored = (before.messages, before.stored) if before else (0, 0)
        self._latest[account] = _Latest(topic, session.key, self._host.clock(), messages + 1, stored + is_stored)
        if len(self._latest) > USERS_MAX:
            del self._latest[next(iter(self._latest))]

    def report(self, users: Container[str]) -> tuple[Denial, ...]:
        """Returns the most recent of the `users` that still lack the right, and forgets the others."""
        since = self._host.clock() - KEPT_S
        self._latest = {
            account: one
            for account, one in self._latest.items()
            if one.at > since and account.user.name in users and not account.may("publish", one.topic, one.session_key)
        }
        return tuple(
            Denial(account.user.name, one.topic.decode()[:TOPIC_SHOWN], one.messages, one.stored)
            for account, one in islice(reversed(self._latest.items()), REPORTED_MAX)
        )
