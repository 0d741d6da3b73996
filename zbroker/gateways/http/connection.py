"""One HTTP connection: uvicorn's, with limits on what anybody can make the server parse and keep."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

from zbroker.base.system.readiness import LOOP_CONNECTIONS_MAX

CONNECTIONS_MAX = min(512, LOOP_CONNECTIONS_MAX)
"""The most connections. A further one ends an old one, by `_rank`, so that idle connections shut nobody out."""
READ_BYTES = 4 << 10
"""What is parsed in one turn of the event loop. It can be a thousand headers, or chunks of a body."""
HEAD_LINES_MAX = 200

_numbers = itertools.count()
_opening: dict[Connection, asyncio.Task[Any]] = {}


class Connection(H11Protocol, asyncio.BufferedProtocol):
    """See the module."""

    connections_max = CONNECTIONS_MAX

    def __init__(self, *args: Any, **options: Any) -> None:
        """Called as soon as a connection is accepted. With TLS, `connection_made` follows only after the handshake."""
        super().__init__(*args, **options)
        self._buffer, self._head_lines, self._number = memoryview(bytearray(READ_BYTES)), 0, next(_numbers)
        if len(self.connections) + len(_opening) >= self.connections_max:
            made = (other for other in self.connections if isinstance(other, Connection))
            min(itertools.chain(made, _opening), key=Connection._rank)._end()
        # asyncio opens each connection in a task, and closes the socket if that is cancelled.
        if task := asyncio.current_task():
            _opening[self] = task
            task.add_done_callback(lambda _: _opening.pop(self, None))

    def connection_made(self, transport: Any) -> None:
        _opening.pop(self, None)
        super().connection_made(transport)

    def on_response_complete(self) -> None:
        self._number = next(_numbers)  # a kept connection in use outlasts those that were abandoned
        super().on_response_complete()

    def _rank(self) -> tuple[bool, bool, int]:
        """Returns the connection's rank at the limit, where the lowest is ended.

        Those without a whole request go first, then those that do not read their answer. Among equals, it is the one
        whose last response, or else its opening, is longest ago.
        """
        reads = self in _opening or not self.flow.write_paused
        return self.conn.their_state not in (h11.IDLE, h11.SEND_BODY), reads, self._number

    def _end(self) -> None:
        if task := _opening.pop(self, None):
            task.cancel()
        else:
            self.connections.remove(self)
            self.transport.abort()

    def get_buffer(self, _sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._buffer[:nbytes])
        was_idle, cycle = self.conn.their_state is h11.IDLE, self.cycle
        self.data_received(data)
        is_in_head = was_idle and self.conn.their_state is h11.IDLE and self.cycle is cycle
        self._head_lines = self._head_lines + data.count(b"\n") if is_in_head else 0
        if self._head_lines > HEAD_LINES_MAX:
            self.send_400_response(f"a request has at most {HEAD_LINES_MAX} headers")
