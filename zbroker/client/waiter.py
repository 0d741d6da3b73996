"""How calls wait for the client's thread, so that blocking clients and asyncio clients share their code.

Each call is written once, as a coroutine that waits through a `Waiter`. An asyncio client awaits the coroutine. In a
blocking client the `Waiter` blocks the calling thread instead, so that `run` can execute the coroutine in one step.

This is the I/O between an application's thread and the client's thread. Pure code waits in `runner` or `operations`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, ParamSpec, TypeVar

from zbroker.client.latch import Latch, wait_for

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


class Waiter(NamedTuple):
    """How one kind of client waits."""

    current_caller: Callable[[], object]
    """Returns the calling thread or task."""
    new_event: Callable[[], tuple[Any, Callable[[], None]]]
    """Returns a new event, and a function that sets it from any thread."""
    wait: Callable[[Any, float | None], Coroutine[Any, Any, bool]]
    """Waits for an event for at most so many seconds (None: for ever). Returns whether it was set in time."""


def thread_waiter() -> Waiter:
    """A `Waiter` that blocks the thread. Ctrl-C interrupts it."""
    return Waiter(threading.get_ident, _new_latch, _wait_for_latch)


def _new_latch() -> tuple[Latch, Callable[[], None]]:
    latch = Latch()
    return latch, latch.set


async def _wait_for_latch(latch: Latch, seconds: float | None) -> bool:
    return wait_for(latch, seconds)


def run(
    call: Callable[Arguments, Coroutine[Any, Any, Result]], *args: Arguments.args, **kwargs: Arguments.kwargs
) -> Result:
    """Runs a coroutine whose waits block the thread, and returns its result."""
    try:
        call(*args, **kwargs).send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise AssertionError("a wait did not block")
