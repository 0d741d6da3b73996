"""Finds out whether a partition without new records is only quiet, or has no leader that answers.

A fetch that waits for records is silent in both cases, and a reader at the plain port would never learn of an outage.
So while readers wait, the port *probes* each leader with a request that it has to answer at once. If that stays
unanswered, the readers get `NotReady`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from math import inf
from time import monotonic

from zbroker.errors import NotReady, ZBrokerError
from zbroker.gateways.plain.client import UserClient
from zbroker.gateways.plain.replies import is_final
from zbroker.protocol.messages import Topic

CONFIRMED_S = 10.0
"""For how long a leader that has answered is not probed again, unless the port loses a connection."""
SILENT_S = 0.5
PARTITIONS_SHOWN = 10


def check_elected(topic: Topic, partitions: Iterable[int]) -> None:
    """Raises `NotReady` if the metadata show a partition without a leader."""
    if leaderless := [number for number in partitions if topic.partitions[number].leader is None]:
        raise _no_leader(topic, leaderless)


def _no_leader(topic: Topic, partitions: list[int]) -> NotReady:
    names = ", ".join(f"{topic.name}/{number}" for number in sorted(partitions)[:PARTITIONS_SHOWN])
    more = " and others" if len(partitions) > PARTITIONS_SHOWN else ""
    return NotReady(
        f"no leader answers for {names}{more}; repeat the request, and if this lasts, see `zbroker cluster status`"
    )


class _Probe:
    """A request for a partition's ends, which a leader answers only after it has confirmed that it leads."""

    def __init__(self, client: UserClient, topic: Topic, partition: int) -> None:
        self.began_at = monotonic()
        self.disconnects = client.disconnects
        self.is_answered = False
        self.expires_at = inf
        self.task = asyncio.create_task(self._ask(client, topic, partition))

    async def _ask(self, client: UserClient, topic: Topic, partition: int) -> None:
        try:
            await client.ends(topic, partition)
        except ZBrokerError as error:
            self.is_answered = is_final(error)  # the reader's own fetch reports a final error
        else:
            self.is_answered = True
        self.expires_at = monotonic() + CONFIRMED_S


class Leaders:
    """The probes of the partitions for which readers wait. All users share them, and `own` has the port's key."""

    def __init__(self, own: UserClient) -> None:
        self._own = own
        self._probes: dict[tuple[str, int], _Probe] = {}

    def probe(self, topic: Topic, partitions: Iterable[int]) -> None:
        """Asks the leaders that have not answered lately."""
        disconnects = self._own.disconnects
        for number in partitions:
            last = self._probes.get((topic.topic_id, number))
            if last is not None and (last.disconnects == disconnects if last.is_answered else not last.task.done()):
                continue
            probe = self._probes[topic.topic_id, number] = _Probe(self._own, topic, number)
            if last is not None and not last.is_answered:
                probe.began_at = last.began_at

    def check(self, topic: Topic, partitions: Iterable[int], now: float) -> None:
        """Raises `NotReady` if a leader has not answered its probe."""
        silent = [
            number
            for number in partitions
            if (probe := self._probes.get((topic.topic_id, number)))
            and not probe.is_answered
            and now - probe.began_at >= SILENT_S
        ]
        if silent:
            raise _no_leader(topic, silent)

    def expire(self, now: float) -> None:
        """Forgets old probes."""
        self._probes = {key: probe for key, probe in self._probes.items() if now < probe.expires_at}
