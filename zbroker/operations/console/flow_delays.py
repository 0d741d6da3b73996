"""Finds out for how long readers have been behind, for the console's page "Flow".

A lag in records does not say whether a reader is seconds or days late. The delay is the time since the first record
that the reader has not finished arrived at its leader. That takes a fetch, so each position is fetched only once, and
only a few in each poll of the cluster, which is called a *look*.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from zbroker.errors import ZBrokerError
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.flow_facts import Position

FETCHES_MAX = 8
"""For one look. The other positions follow with the next looks."""


class Arrivals:
    """When the records at some positions arrived.

    Attributes:
        times: in seconds since the epoch. None if the record cannot be read, as without the right to read its topic.
    """

    def __init__(self, client: ConsoleClient) -> None:
        self.times: dict[Position, float | None] = {}
        self._client = client

    async def look(self, positions: Sequence[Position]) -> None:
        """Fetches the first positions that are new, and forgets the positions that readers have left."""
        times = {position: self.times[position] for position in positions if position in self.times}
        for position in [one for one in positions if one not in times][:FETCHES_MAX]:
            times[position] = None
            with contextlib.suppress(ZBrokerError):
                times[position] = await self._client.arrival_time(*position)
        self.times = times
