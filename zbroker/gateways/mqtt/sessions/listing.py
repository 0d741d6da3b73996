"""Finds the retained messages for new subscriptions, in steps, so that the server goes on answering meanwhile.

A subscription to `#` may match 100,000 messages, and many clients may subscribe at once. So all sessions share a budget
of work for each turn, and a session that finds it spent pauses until a later turn. A *page* has the messages that one
step of the search has found, in the order of their MQTT topics.

A listing also pauses in two cases in which it might send outdated values. One is that the server has not yet acted on
the metadata that were announced when the listing began, which may have an erasure. The other is that the server's
*lease* has run out: the time until which no other server can have become the active one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from zbroker.gateways.mqtt.clock import TICK_S, RunClock
from zbroker.gateways.mqtt.messages import Message
from zbroker.gateways.mqtt.sessions.backlog import Page
from zbroker.gateways.mqtt.sessions.retained import Retained
from zbroker.gateways.mqtt.sessions.session import RetainedCursor, Session
from zbroker.gateways.mqtt.sessions.tree import Targets
from zbroker.gateways.mqtt.store.requests import Requests

PAGE_TOPICS = 1000
"""One search looks at so many MQTT topics."""
TURN_WORK = 2500
"""What all sessions together may do in one turn of the event loop, counted in MQTT topics that are looked at."""
MESSAGE_WORK = 5
"""For each message that is taken. So a turn sends up to 500."""


class Listing:
    """Hands out the retained messages of sessions, and calls `on_resumed` for a session that had to pause."""

    def __init__(
        self, requests: Requests, clock: RunClock, retained: Retained, on_resumed: Callable[[Session], None]
    ) -> None:
        self._requests = requests
        self._host = requests.tasks.host
        self._clock = clock
        self._retained = retained
        self._on_resumed = on_resumed
        self._work = 0
        self._has_next_turn = False
        self._paused: deque[Session] = deque()

    def next_page(self, session: Session, topic_filter: bytes, cursor: RetainedCursor) -> Page | None:
        """Returns the page with a subscription's next message. It is empty at the end, and None after a pause."""
        page = cursor.messages = cursor.messages or Page(cursor.after, self._host.metadata_version())
        if not self._requests.has_followed(page.version):  # it may have an erasure
            session.backlog.is_loading = True
            self._host.call_later(TICK_S / 4, partial(self._resume, session))
            return None
        while not page.messages and page.after is not None and self._work < TURN_WORK:
            found, page.after, work = self._retained.find(topic_filter, page.after, PAGE_TOPICS)
            page.messages = found[::-1]
            self._spend(work)
        if not page.messages and page.after is None:
            return page
        # A server that may have been replaced does not know whether its values are still the newest.
        if self._work < TURN_WORK and self._clock.has_lease():
            return page
        session.backlog.is_loading = True
        self._paused.append(session)
        self._spend(0)
        return None

    def take(self, page: Page) -> Message:
        """Returns the next message of a page, as it was when the listing began."""
        self._spend(MESSAGE_WORK)
        message = page.messages.pop()
        return page.replaced.pop(message.topic, message)

    def before_replacing(self, topic: bytes, targets: Targets) -> None:
        """Keeps an MQTT topic's retained message for the sessions whose listing has yet to reach it."""
        for session in targets:
            if session.retained_cursors:
                cursor = next(iter(session.retained_cursors.values()))
                if (
                    cursor.messages is not None
                    and topic > cursor.after
                    and (former := self._retained.messages.get(topic))
                ):
                    cursor.messages.replaced.setdefault(topic, former)

    def _spend(self, work: int) -> None:
        self._work += work
        if not self._has_next_turn:
            self._has_next_turn = True
            self._host.call_later(0 if self._clock.has_lease() else TICK_S, self._begin_turn)

    def _begin_turn(self) -> None:
        self._has_next_turn = False
        self._work = 0
        for _ in range(len(self._paused)):
            if self._work >= TURN_WORK:
                break
            self._resume(self._paused.popleft())

    def _resume(self, session: Session) -> None:
        session.backlog.is_loading = False
        self._on_resumed(session)
