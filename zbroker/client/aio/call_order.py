"""Keeps the records of an `AsyncProducer` in the order in which their `send` calls began.

With `asyncio.gather(send(a), send(b))`, the call for `a` may have to wait because the producer's buffer is full. If `b`
then found room first, it would overtake `a` in the log. So a call that has to wait joins its topic's *line*, which is a
first-in, first-out queue, and so does every call for that topic that begins meanwhile. Only the first call of a line
runs its `in_order` block. A call leaves the line when it ends or is cancelled, and an empty line is deleted.

`asyncio.Lock` is fair too, but it belongs to one event loop, and it admits only one waiting call in each iteration of
the loop. A busy loop would then get new calls faster than it finishes the waiting calls. Here up to `WAKE_MAX` calls
are woken at once. The loop runs them in order, and each usually finishes without waiting, so that the next is first by
the time that it runs. A woken call that is not first yet waits again.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import islice

WAKE_MAX = 256
"""How many waiting calls are woken for one iteration of the event loop."""

_Key = tuple[asyncio.AbstractEventLoop, str]
_Line = OrderedDict[object, asyncio.Future[None]]
"""The unfinished calls, oldest first, each with the future that wakes it."""


class CallOrder:
    """A line of calls for each event loop and topic, so that a stopped loop or a refused topic holds up no other."""

    def __init__(self) -> None:
        self._lines: dict[_Key, _Line] = {}

    def has_calls(self, topic: str) -> bool:
        """Returns whether a call is in the topic's line. If not, a call that never waits need not join the line."""
        return bool(self._lines) and (asyncio.get_running_loop(), str(topic)) in self._lines

    def busy_topics(self) -> list[str]:
        """Returns the topics that have calls in this event loop."""
        return [topic for loop, topic in list(self._lines) if loop is asyncio.get_running_loop()]

    async def wait(self, topics: list[str]) -> None:
        """Waits until the calls for these topics that have begun so far have finished."""
        for topic in topics:
            async with self.in_order(topic):
                pass

    @asynccontextmanager
    async def in_order(self, topic: str) -> AsyncIterator[None]:
        """Waits until the topic's earlier calls have left their blocks. Later calls wait until this block is left."""
        loop = asyncio.get_running_loop()
        key = loop, str(topic)  # `send` has not checked the topic yet
        line = self._lines.setdefault(key, OrderedDict())
        call = object()
        line[call] = loop.create_future()
        try:
            while next(iter(line)) is not call:
                await line[call]
                line[call] = loop.create_future()
            yield
        finally:
            was_first = next(iter(line)) is call
            del line[call]
            if not line:
                del self._lines[key]
            elif was_first and not loop.is_closed():
                _wake_next(line)


def _wake_next(line: _Line) -> None:
    """Wakes up to `WAKE_MAX` calls at the front of a line, unless the first was woken already."""
    if next(iter(line.values())).done():
        return
    for future in islice(line.values(), WAKE_MAX):
        if not future.done():
            future.set_result(None)
