"""Notices two devices with one client id, which take the connection from each other again and again.

A single take-over says nothing: a device that has lost its network, or has slept, takes over its own connection.

In this module, a *take-over* is a new connection that ends a live one with the same client id, as MQTT requires. It has
nothing to do with a standby that becomes active. If both devices reconnect by themselves, they do that for ever, and
each sees only lost connections. So the server logs such *twins*, and lists them for `zbroker mqtt status`. It refuses
neither of them.
"""

from __future__ import annotations

from collections import deque

from zbroker.base.units import Address
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.events import Events
from zbroker.gateways.mqtt.holdings import Holder
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.snapshot import FORMAT, TWINS_KEY, SavedTwins, Twin
from zbroker.gateways.mqtt.store.saver import Saver

MEMORY_S = 300.0
"""A client id is forgotten so long after its last take-over."""
HOST_CHANGES = 3
"""So many take-overs in a row, to and fro between two hosts, show two devices."""
QUICK_COUNT, QUICK_S = 10, 60.0
"""So many take-overs in so many seconds show two clients, even at one address."""
WATCHED_MAX = 10_000
LISTED_MAX = 100
LISTED_OF_USER_MAX = 20


class Twins:
    """The recent take-overs of live connections. The table lists the twins for `zbroker mqtt status`."""

    def __init__(self, saver: Saver, events: Events, clock: RunClock) -> None:
        self._saver = saver
        self._events = events
        self._clock = clock
        self._take_overs: dict[Holder, deque[tuple[float, str, str]]] = {}
        """By user and client id, the latest last: when, from which host, and by which host."""
        self._listed: dict[Holder, Twin] = {}
        if saver.is_stored(TWINS_KEY):
            self._save()

    def on_take_over(self, session: Session, address: Address) -> None:
        """Notes that a client at an address takes the session of a client that is connected."""
        assert session.address is not None
        user, _, client = session.holder
        name = user, client
        take_overs = self._take_overs.pop(name, None) or deque(maxlen=QUICK_COUNT)
        take_overs.append((self._clock.now(), session.address.host, address.host))
        self._take_overs[name] = take_overs
        if len(self._take_overs) > WATCHED_MAX:
            self._forget(next(iter(self._take_overs)))
        if not _shows_twins(take_overs):
            return
        one, other = sorted((str(session.address), str(address)))
        sentence = (
            f"two devices seem to be the {session}: {one} and {other} keep taking the connection from each other; "
            "give each device a client id of its own"
        )
        self._events.log("mqtt_same_client_id", name, sentence)
        if name not in self._listed and self._has_room(user):
            self._listed[name] = Twin(user, client, (one, other))
            self._save()

    def expire(self) -> None:
        """Forgets the client ids whose take-overs have ceased."""
        horizon = self._clock.now() - MEMORY_S
        while self._take_overs and self._take_overs[name := next(iter(self._take_overs))][-1][0] < horizon:
            self._forget(name)

    def _has_room(self, user: str) -> bool:
        return len(self._listed) < LISTED_MAX and sum(name[0] == user for name in self._listed) < LISTED_OF_USER_MAX

    def _forget(self, name: Holder) -> None:
        del self._take_overs[name]
        if self._listed.pop(name, None) is not None:
            self._save()

    def _save(self) -> None:
        twins = SavedTwins(format=FORMAT, twins=list(self._listed.values()))
        self._saver.put(TWINS_KEY, snapshot.encode(twins) if self._listed else None)


def _shows_twins(take_overs: deque[tuple[float, str, str]]) -> bool:
    if len(take_overs) == QUICK_COUNT and take_overs[-1][0] - take_overs[0][0] <= QUICK_S:
        return True
    pairs = [frozenset(hosts) for _, *hosts in take_overs][-HOST_CHANGES:]
    return len(pairs[0]) == 2 and pairs.count(pairs[0]) == HOST_CHANGES
