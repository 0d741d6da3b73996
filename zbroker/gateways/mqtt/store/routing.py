"""Finds the topic that stores the messages of an MQTT topic, by the present routes or by former ones.

A record reaches subscribers only if it lies in the topic to which its key is routed, or is a refused will. But the
routes can change while older records still wait for an absent session. So the former routes are kept as an *era*, with
the offsets at which they ended. A take-over forgets an era if no record from before those offsets is needed any more.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from zbroker.gateways.mqtt.cache import Cache
from zbroker.gateways.mqtt.snapshot import Era
from zbroker.gateways.mqtt.wire.fields import is_topic
from zbroker.shared.mqtt.routes import Route, topic_for

TopicOf = Cache[bytes | None, str]
"""The topic for a record's key; empty if the key is no MQTT topic."""


class Routing:
    """The routes of this server, and the eras of former routes that some record is still judged by."""

    def __init__(self, routes: tuple[Route, ...], eras: Iterable[Era] = ()) -> None:
        self.routes = routes
        self.topic_of = _new_cache(routes)
        self._eras = [(era, _new_cache(era.routes)) for era in eras]

    @property
    def eras(self) -> tuple[Era, ...]:
        """The eras, the oldest first."""
        return tuple(era for era, _ in self._eras)

    def at(self, partition: str, offset: int) -> TopicOf:
        """Returns the routes that held when a record was written."""
        for era, topic_of in self._eras:
            if offset < era.ends.get(partition, 0):
                return topic_of
        return self.topic_of

    def forget_eras(self, oldest: dict[str, int]) -> None:
        """Forgets the eras that end before the oldest offsets which are still needed."""
        self._eras = [
            (era, topic_of)
            for era, topic_of in self._eras
            if any(offset < era.ends.get(partition, 0) for partition, offset in oldest.items())
        ]


def _new_cache(routes: tuple[Route, ...]) -> TopicOf:
    return Cache(partial(_topic_of, routes), lambda key, _topic: len(key or b""))


def _topic_of(routes: tuple[Route, ...], key: bytes | None) -> str:
    return topic_for(routes, key.decode()) if key is not None and is_topic(key) else ""
