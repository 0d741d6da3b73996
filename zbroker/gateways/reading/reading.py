"""Provides what the readers of the gateways and the console share: concurrent fetches, and a thread that decodes.

Decoding a fetch can take long, and on the event loop it would delay all other requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import Any, TypeVar

from zbroker.client.periods import ALWAYS, Period
from zbroker.errors import NotReady
from zbroker.gateways.reading.client import Fetched, Fetcher
from zbroker.protocol.messages import Topic

T = TypeVar("T")

TAIL_PARTITIONS_MAX = 512
"""The most partitions whose ends one client follows. Each has a waiting fetch, and a node takes 1000 requests."""

_decoder = ThreadPoolExecutor(1, "zbroker-console-records")


async def aside(work: Callable[[], T]) -> T:
    """Does work on records beside the event loop. One piece at a time, so that only one is decoded in memory."""
    return await asyncio.get_running_loop().run_in_executor(_decoder, work)


async def together(coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """The results of coroutines that run side by side. The first error cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


async def fetch_next(
    client: Fetcher, topic: Topic, partition: int, offset: int, size: int, period: Period = ALWAYS
) -> Fetched:
    """Fetches at an offset that is known to be committed. A new leader may not know that yet."""
    deadline = monotonic() + client.timeout
    while monotonic() < deadline:
        fetched = await client.fetch(topic, partition, offset, size, wait=True, period=period)
        if fetched.has_offsets:
            return fetched
    raise NotReady(f"the leader of partition {partition} does not serve offset {offset} yet")
