"""This node's block of producer ids, which the controller grants."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from zbroker.broker.cluster.controller_channel import ControllerChannel
from zbroker.broker.cluster.controller_service import ControllerResult
from zbroker.errors import InternalError, NotReady, ZBrokerError
from zbroker.protocol.peer_messages import AllocateProducerIds

GRANT_TIMEOUT_MS = 10_000


class _Block(msgspec.Struct):
    first: Annotated[int, msgspec.Meta(ge=0, le=2**62)]
    count: Annotated[int, msgspec.Meta(ge=1, le=2**31)]


class ProducerIds:
    """See the module."""

    def __init__(self, controller_channel: ControllerChannel) -> None:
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
        """An id that nobody has had.

        Raises:
            NotReady: the block is used up; the next one is asked for.
        """
        if not self._free:
            self.when_available(lambda _: None, now)
            raise NotReady("this node waits for the controller to grant producer ids; try again in a moment")
        number, self._free = self._free[0], self._free[1:]
        return number
