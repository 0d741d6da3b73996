"""One browser's connection: uvicorn's, with limits on what anybody can make the console parse and keep."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

CONNECTIONS_MAX = 512
"""Another one ends the oldest that has sent no whole request, so that idle ones shut nobody out."""
READ_BYTES = 4 << 10
"""What is parsed in one turn of the event loop. It can be a thousand headers, or chunks of a body."""
HEAD_LINES_MAX = 200

_numbers = itertools.count()


class Connection(H11Protocol, asyncio.BufferedProtocol):
    """See the module."""

    def connection_made(self, transport: Any) -> None:
        self._buffer, self._head_lines, self._number = memoryview(bytearray(READ_BYTES)), 0, next(_numbers)
        if len(self.connections) >= CONNECTIONS_MAX:
            oldest = min((other for other in self.connections if isinstance(other, Connection)), key=Connection._rank)
            self.connections.remove(oldest)
            oldest.transport.abort()
        super().connection_made(transport)

    def _rank(self) -> tuple[bool, bool, int]:
        """Those go first that are not being answered, and then those that do not read their answer."""
        return self.conn.their_state not in (h11.IDLE, h11.SEND_BODY), not self.flow.write_paused, self._number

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
