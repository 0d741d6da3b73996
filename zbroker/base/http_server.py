"""Serves the HTTP port for the metrics and the health of a node or a stream worker.

It is Python's `ThreadingHTTPServer` with limits, since anybody may connect, and the server shares its process with the
real work. The numbers of connections and of header bytes are bounded, and requests are not logged.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import time
from collections.abc import Callable
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BufferedIOBase
from typing import Any, cast

REQUESTS_MAX = 64
"""The most connections at a time.

A further one ends the oldest connection that has sent no request yet, or else the oldest of all. So idle connections
shut nobody out.
"""
HEADERS_BYTES_MAX = 32 << 10
"""Python's server would take 6 MiB, and parse them while a node's loop waits for the interpreter."""
BACKLOG = 128
PAUSE_S = 0.1


class _HeaderLines:
    """The lines of a stream, up to `HEADERS_BYTES_MAX`."""

    def __init__(self, stream: BufferedIOBase) -> None:
        self._stream, self._left = stream, HEADERS_BYTES_MAX

    def readline(self, _size: int) -> bytes:
        line = self._stream.readline(self._left + 1)
        self._left -= len(line)
        if self._left < 0:
            raise HTTPException(f"the headers have more than {HEADERS_BYTES_MAX} bytes")
        return line


class Handler(BaseHTTPRequestHandler):
    """The base of a port's handler."""

    server: HttpPort
    timeout = 10
    server_version = "zbroker"
    sys_version = ""

    def parse_request(self) -> bool:
        """Reads the headers. Python's server answers 431 if there are too many."""
        stream = self.rfile
        self.rfile = cast("BufferedIOBase", _HeaderLines(stream))
        try:
            return super().parse_request()
        finally:
            self.rfile = stream
            self.server.on_request(self.request)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """Requests are not logged: they come every few seconds."""


class HttpPort(ThreadingHTTPServer):
    """Serves a listening socket on a thread, from its construction until `close`.

    It binds nothing itself: Python's server would ask a name server what the address is called, and wait where none
    answers.
    """

    def __init__(self, listener: socket.socket, handler: Callable[..., Handler], thread_name: str) -> None:
        super().__init__(listener.getsockname(), handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        listener.setblocking(False)  # a connection that ends before it is accepted must not make `close` wait
        self._has_asked: dict[socket.socket, bool] = {}
        """By connection, the oldest first."""
        self._connections_lock = threading.Lock()
        self._thread = threading.Thread(target=self.serve_forever, args=(PAUSE_S,), name=thread_name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stops serving."""
        self.shutdown()
        self._thread.join()
        self.server_close()

    def get_request(self) -> Any:
        """Accepts the next connection. It pauses after an error, such as a lack of descriptors, so as not to spin."""
        try:
            return super().get_request()
        except OSError:
            time.sleep(PAUSE_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Answers on a thread of its own, and makes room for that if need be."""
        with self._connections_lock:
            if len(self._has_asked) >= REQUESTS_MAX:
                oldest = min(self._has_asked, key=self._has_asked.__getitem__)
                del self._has_asked[oldest]
                with contextlib.suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)  # its thread wakes up, and ends
            self._has_asked[request] = False
        super().process_request(request, client_address)

    def on_request(self, connection: socket.socket) -> None:
        """A connection has sent its whole request."""
        with self._connections_lock:
            if connection in self._has_asked:
                self._has_asked[connection] = True

    def shutdown_request(self, request: Any) -> None:
        """Closes a connection."""
        with self._connections_lock:
            self._has_asked.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Somebody who leaves before the answer is no error: the log would get a traceback each time."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)
