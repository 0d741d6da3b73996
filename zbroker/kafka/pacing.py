"""Loops over what a client has sent, in turns that leave the event loop to the other clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from time import monotonic
from typing import TypeVar

TURN = 0.003
"""Seconds."""

T = TypeVar("T")


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """The items, with a pause after each `TURN`. They must not be of a collection that others change meanwhile."""
    turn_ends = monotonic() + TURN
    for item in items:
        if monotonic() > turn_ends:
            await asyncio.sleep(0)
            turn_ends = monotonic() + TURN
        yield item
