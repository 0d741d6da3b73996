"""Hands out producer ids. If two producers had the same id, records of one could pass for duplicates of the other's.

An id has a serial number from a block that the controller has granted, so a running cluster repeats no id. It also has
random bits, because a cluster that is put back to disk images, or is rebuilt, grants the same numbers again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.core.broker.interfaces import NewId
from zbroker.errors import InternalError, NotReady, ZBrokerError
from zbroker.protocol.peer_messages import AllocateProducerIds

GRANT_TIMEOUT_MS = 10_000
FIRST_ID = 2**52
"""Logs may have lower ids, from versions up to 0.6.1. All ids are below 2^53, so that they are exact in JavaScript."""
SERIALS = 2**26


class _Block(msgspec.Struct):
    first: Annotated[int, msgspec.Meta(ge=0, le=2**62)]
    count: Annotated[int, msgspec.Meta(ge=1, le=2**31)]


class ProducerIds:
    """See the module."""

    def __init__(self, controller_channel: ControllerChannel, new_id: NewId) -> None:
        self._new_id = new_id
        self._controller_channel = controller_channel
        self._free = range(0)

    def when_available(self, callback: Callable[[ZBrokerError | None], None], now: int) -> None:
        """Calls back once `take` has an id, or with the reason why there is none."""

        def granted(result: ControllerResult) -> None:
            error = result.error
            if error is None:
                try:
                    block = msgspec.convert(result.values, _Block)
                    self._free = self._free or range(block.first, block.first + block.count)
                except msgspec.ValidationError as invalid:
                    error = InternalError(f"the controller's answer makes no sense: {invalid}")
            callback(error)

        if self._free:
            callback(None)
        else:
            self._controller_channel.ask(AllocateProducerIds(), granted, now, timeout=GRANT_TIMEOUT_MS)

    def take(self, now: int) -> int:
        """Returns an id that nobody has had.

        Raises:
            NotReady: the block is used up; the next one is asked for.
        """
        if not self._free:
            self.when_available(lambda _: None, now)
            raise NotReady("this node waits for the controller to grant producer ids; try again in a moment")
        number, self._free = self._free[0], self._free[1:]
        return producer_id(number, int(self._new_id(), 16))


def producer_id(number: int, random: int) -> int:
    """Returns the id for a granted number and random bits."""
    random_part = random % (FIRST_ID // SERIALS)
    return FIRST_ID + random_part * SERIALS + number % SERIALS
