"""Runs a client's core and its sockets on an asyncio event loop, as `Connection` does on a thread.

It is for gateways, which run on an event loop anyway. Handing each batch to a thread and back would cost them more than
sending it. Each turn reads the sockets that are ready, calls the posted functions, lets the core decide, and sets a
timer for its next step. ZeroMQ's descriptors do not signal messages that are already waiting, so a socket that still
has some gets another turn.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterable
from time import monotonic

from zbroker.base.zmq_calls import POLLIN
from zbroker.client.logger import log
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.sockets import ClientSockets
from zbroker.errors import InternalError, ZBrokerError
from zbroker.shared.security.keys import KeyFile

Command = Callable[[float], None]


class LoopConnection:
    """One client's connection to the cluster, on the running event loop."""

    def __init__(self, handler: LoopHandler, name: str, *, sub_rcvhwm: int, key: KeyFile | None) -> None:
        log.start()
        self._handler = handler
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._sockets = ClientSockets(handler, name, self._post_from_any_thread, sub_rcvhwm, key)
        self._sockets.on_opened = self._watch
        self._sockets.on_closing = self._loop.remove_reader
        self._commands: deque[Command] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._unsignalled: set[tuple[int, int]] = set()
        """Sockets with messages that their descriptors do not signal."""
        self._is_woken = False
        self._has_ended = False
        self.wake()

    def post(self, command: Command) -> None:
        """Calls `command(now)` in the next turn, unless the client has ended by then."""
        if not self._has_ended:
            self._commands.append(command)
            self.wake()

    def end(self, error: ZBrokerError) -> None:
        """Closes the sockets at once. Everything that is pending fails with this error."""
        if self._has_ended:
            return
        self._has_ended = True
        self._commands.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._sockets.close(0)
        self._handler.on_failure(error)
        self._handler.after_step()

    def _post_from_any_thread(self, command: Command) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self.post, command)

    def _watch(self, descriptor: int) -> None:
        self._loop.add_reader(descriptor, self._turn, [(descriptor, POLLIN)])

    def wake(self) -> None:
        """Has the core stepped in the next turn."""
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._on_woken)

    def _on_woken(self) -> None:
        self._is_woken = False
        ready = self._unsignalled
        self._unsignalled = set()
        self._turn(ready)

    def _on_timer(self) -> None:
        """Reads all sockets first: a request must not time out while its answer waits for a busy event loop."""
        self._timer = None
        self._turn(list(self._sockets.descriptors))

    def _turn(self, ready: Iterable[tuple[int, int]]) -> None:
        if self._has_ended:
            return
        try:
            self._read_and_step(ready)
        except Exception as error:
            log.error("%s: the client failed", self._name, cause=error)
            self.end(InternalError(f"the gateway's client failed ({type(error).__name__}: {error})"))
        if self._sockets.refusal is not None:
            self.end(self._sockets.refusal)

    def _read_and_step(self, ready: Iterable[tuple[int, int]]) -> None:
        sockets = self._sockets
        now = monotonic()
        for descriptor, _ in ready:
            sockets.read(descriptor, now)
        while self._commands:
            self._commands.popleft()(now)
        self._step_at(sockets.step(now))
        if sockets.used and (unsignalled := sockets.unsignalled()):
            self._unsignalled.update(unsignalled)
            self.wake()
        self._handler.after_step()

    def _step_at(self, due: float) -> None:
        """Sets the timer, unless it is set for an earlier time. A step too many is cheaper than a timer for each."""
        if self._timer is not None:
            if self._timer.when() <= due:
                return
            self._timer.cancel()
        if due < math.inf:
            self._timer = self._loop.call_at(due, self._on_timer)
