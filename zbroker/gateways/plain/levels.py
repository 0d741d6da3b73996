"""Refuses the plain port's newer requests until the cluster's feature level shows that all nodes know them.

A client may send its next request to any node's port. During an upgrade, an older port would not understand the token
that a newer one has given out for a range, a table, a lock or a queue.
"""

from __future__ import annotations

from zbroker.client.admin.operations import ask
from zbroker.errors import NotReady
from zbroker.gateways.plain.client import UserClient
from zbroker.gateways.plain.requests import Consume, Get, NewWorker, Request, TakeLock
from zbroker.protocol.features import PLAIN_LEVEL
from zbroker.protocol.messages import Status, StatusReply


class ClusterLevel:
    """The cluster's feature level, as far as it matters here. `own` has the port's key."""

    def __init__(self, own: UserClient) -> None:
        self._own = own
        self._level = 0

    async def is_reached(self) -> bool:
        """Returns whether all ports know the newer requests, and can split a large write into several batches."""
        if self._level < PLAIN_LEVEL:
            found = (await self._own.run(ask(Status(), StatusReply))).cluster_feature_level
            self._level = max(self._level, found)
        return self._level >= PLAIN_LEVEL

    async def check(self, request: Request) -> None:
        """Raises `NotReady` if a request would give out a token that the cluster's level does not allow.

        Requests with such a token need no check, since a level never falls.
        """
        is_range = isinstance(request, Consume) and request.until is not None
        if (is_range or isinstance(request, Get | TakeLock | NewWorker)) and not await self.is_reached():
            raise NotReady(
                f"ranges, tables, locks and queues need feature level {PLAIN_LEVEL} at the plain port, and the cluster "
                f"is at {self._level}; upgrade all nodes, and run `zbroker cluster finish-upgrade`"
            )
