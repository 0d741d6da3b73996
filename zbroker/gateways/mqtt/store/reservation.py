"""Reserves the server's producer id, which is all that marks its batches, so that no other user can write with it."""

from __future__ import annotations

from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.protocol.features import RESERVED_PRODUCER_LEVEL
from zbroker.protocol.messages import ReserveProducerId, Status

LOOK_AGAIN_S = 5.0


async def reserve(requests: Requests, producer_id: int) -> None:
    """Reserves an id now, or else in the background once the cluster's feature level allows it."""

    async def try_once() -> bool:
        # The request itself would raise the level, and nobody could then undo an upgrade.
        is_allowed: bool = (await requests.ask(Status())).cluster_feature_level >= RESERVED_PRODUCER_LEVEL
        if is_allowed:
            await requests.ask(ReserveProducerId(producer_id=producer_id))
        return is_allowed

    async def try_later() -> None:
        while not await try_once():
            await requests.tasks.sleep(LOOK_AGAIN_S)

    if not await try_once():
        requests.tasks.spawn(try_later())
