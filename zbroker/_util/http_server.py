"""The HTTP port of a node or of a stream worker: a bounded number of threads, and no lines in the log."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

REQUESTS_MAX = 64
"""Requests that are answered at a time; more are ended unheard."""
BACKLOG = 128
PAUSE_S = 0.1


class Handler(BaseHTTPRequestHandler):
    """The base of a port's handler."""

    timeout = 10
    server_version = "zbroker"
    sys_version = ""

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
        self._slots = threading.Semaphore(REQUESTS_MAX)
        self._thread = threading.Thread(target=self.serve_forever, args=(PAUSE_S,), name=thread_name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stops serving."""
        self.shutdown()
        self._thread.join()
        self.server_close()

    def get_request(self) -> Any:
        """The next connection. Where it finds no descriptor it waits, and so does this thread."""
        try:
            return super().get_request()
        except OSError:
            time.sleep(PAUSE_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Answers on a thread of its own, while there are not too many."""
        if self._slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """The thread."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Somebody who leaves before the answer is no error: the log would get a traceback each time."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)
