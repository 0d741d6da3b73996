"""Loops over what a client has sent, in time slices that leave the event loop to the other clients.

One request of Kafka's can name tens of thousands of partitions, and thousands of sockets can be ready at once. Handled
in one turn, either would delay all other clients' heartbeats, and the node could take the gateway for one that hangs.
"""

from __future__ import annotations

import asyncio
import selectors
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Iterable
from itertools import islice
from time import monotonic
from typing import TypeVar

TIME_SLICE = 0.003
"""Seconds."""
EVENTS_MAX = 32
"""Sockets that are served in one turn."""

T = TypeVar("T")


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yields the items, with a pause after each `TIME_SLICE`. Nobody may change their collection meanwhile."""
    slice_ends = monotonic() + TIME_SLICE
    for item in items:
        if monotonic() > slice_ends:
            await asyncio.sleep(0)
            slice_ends = monotonic() + TIME_SLICE
        yield item


async def in_waves(calls: Iterable[Awaitable[T]], width: int) -> list[T]:
    """Returns the results of the calls, of which `width` run at a time. Pass a generator, so that calls start late."""
    remaining = iter(calls)
    results: list[T] = []
    while wave := list(islice(remaining, width)):
        results += await asyncio.gather(*wave)
    return results


class _FewAtATime(selectors.DefaultSelector):
    """Reports ready sockets in portions. Thousands are ready at once when a client closes all its connections."""

    def __init__(self) -> None:
        super().__init__()
        self._ready: deque[tuple[selectors.SelectorKey, int]] = deque()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not self._ready:
            found = super().select(timeout)
            if len(found) <= EVENTS_MAX:
                return found
            self._ready.extend(found)
        portion = [self._ready.popleft() for _ in range(min(EVENTS_MAX, len(self._ready)))]
        # One whose registration has changed meanwhile is reported again if it is still ready.
        return [(key, events) for key, events in portion if self.get_map().get(key.fd) is key]


def new_event_loop() -> asyncio.AbstractEventLoop:
    """An event loop whose turns are short however many sockets are ready."""
    return asyncio.SelectorEventLoop(_FewAtATime())
