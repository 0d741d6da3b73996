"""Serves one HTTP connection of `zbroker web`, with time limits, and with tolerance for small devices and scripts.

It extends `http.connection`, which is built on uvicorn and h11. A client that sends or reads too slowly is
disconnected, since it holds memory and a file descriptor. Devices often bend HTTP: they send blank lines between
requests, leave UTF-8 in URLs unescaped, or hang up right behind the body. Their readings are accepted all the same. But
a body that is longer than its `Content-Length` is refused, because a cut value would be stored.
"""

from __future__ import annotations

import re
import sys
from typing import Any

import h11
import msgspec

from zbroker.gateways.http.connection import HEAD_LINES_MAX, Connection
from zbroker.gateways.http.server import REQUEST_HEAD_BYTES_MAX
from zbroker.gateways.web.bodies import UNREAD_END
from zbroker.gateways.web.downloads import PIECE_BYTES
from zbroker.gateways.web.file_budget import FileBudget
from zbroker.gateways.web.problems import MEDIA_TYPE, HttpError, problem_of
from zbroker.gateways.web.refusals import refusal_log

REQUEST_S = 30
"""The time for a request to arrive, to which each `SLOWEST_BYTES_A_SECOND` of it add a second."""
SLOWEST_BYTES_A_SECOND = 4 << 10
UNREAD_S = 30
"""A client that has taken nothing of its answer for so long is dropped."""
SLOW_S = 2
"""A stream whose write has waited for so long counts as slow."""
SLOW_STREAMS_BYTES_MAX = 96 << 20
STREAM_BYTES = 1 << 20
"""About what a waiting stream holds of fetched records, beside its unsent bytes and their source."""

_RECEIVING = (h11.IDLE, h11.SEND_BODY)
_RECEIVED = (h11.DONE, h11.MUST_CLOSE, h11.MIGHT_SWITCH_PROTOCOL)  # type: ignore[attr-defined]  # not in __all__
"""The last state is that after `Upgrade: h2c`, which Java's client sends by default."""
_METHODS = (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH")
_WRITE_LINE = re.compile(rb"^(?:POST|PUT|DELETE) /", re.MULTILINE)
_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_TLS_BODY_BUFFER = memoryview(bytearray(512 << 10))
"""Shared by all connections: asyncio fills it and hands it back in one step."""


def _repaired_start(data: bytes) -> bytes:
    """Returns a request's beginning without empty lines before it, and with escapes for its URL's non-ASCII bytes."""
    data = data.lstrip(b"\r\n")
    if data.isascii():
        return data
    line, newline, rest = data.partition(b"\n")
    return _NOT_ASCII.sub(lambda found: b"%%%02X" % ord(found[0]), line) + newline + rest


def _may_follow_body(data: bytes) -> bool:
    """Returns whether bytes are only padding, or the beginning of a request as far as it has arrived."""
    word = data.lstrip(b"\r\n \0").partition(b" ")[0]
    return any(method.startswith(word) for method in _METHODS)


def _parse_problem(error: BaseException | None) -> str:
    """Returns h11's complaint without the line that it quotes, which may contain a password."""
    problem = re.split(r": (?:bytearray\(|b['\"])", str(error))[0]
    if "request line" in problem:
        return "expected a first line like `POST /topics/NAME HTTP/1.1`, with escapes for spaces in its URL"
    if "Host" in problem:
        return "it needs exactly one Host header"
    return problem


def drop_slowest_streams(connections: list[WebConnection]) -> None:
    """Disconnects the streams that have waited longest for their clients, until the slow streams fit their memory."""
    slow = [made for made in connections if made.blocked_s >= SLOW_S and made.scope["path"] == "/events"]
    size = 0
    for connection in sorted(slow, key=lambda made: made.blocked_s):
        if size >= SLOW_STREAMS_BYTES_MAX:
            host = connection.client[0] if connection.client else ""
            refusal_log.note(host, "GET /events", 429, "disconnected, because too many clients read slowly")
            connection.transport.abort()
        size += STREAM_BYTES + 3 * connection.transport.get_write_buffer_size()


class WebConnection(Connection):
    """See the module."""

    budget = FileBudget(1024)

    def __init__(self, *args: Any, **options: Any) -> None:
        self.connections_max = self.budget.connections_max()
        super().__init__(*args, **options)
        self._waited_s = 0.0
        self._received = 0
        self._unsent = 0
        self._unread_s = 0.0
        self.blocked_s = 0.0
        self._own_buffer = self._buffer

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        transport.set_write_buffer_limits(PIECE_BYTES)  # with TLS, the default is eight times as much

    def connection_lost(self, exc: Exception | None) -> None:
        """Leaves a complete body to the application. uvicorn would drop the part that was not read yet."""
        cycle = self.cycle
        if cycle is not None and not cycle.more_body and not cycle.disconnected:
            cycle.scope["state"][UNREAD_END] = bytes(cycle.body)
        if _WRITE_LINE.search(self.conn.trailing_data[0]):
            cause = "not stored, because the connection ended before the request was read; wait for each response"
            refusal_log.note(self.client[0] if self.client else "", "a write", 400, cause)
        super().connection_lost(exc)

    def get_buffer(self, _sizehint: int) -> memoryview:
        """Returns room for much of a body with TLS, since asyncio drops undecrypted bytes when a client hangs up."""
        is_tls_body = self.scheme == "https" and self.conn.their_state is h11.SEND_BODY
        is_sized = is_tls_body and b"transfer-encoding" not in dict(self.headers)  # small chunks are slow to parse
        self._buffer = _TLS_BODY_BUFFER if is_sized else self._own_buffer
        return self._buffer

    def timeout_keep_alive_handler(self) -> None:
        """Leaves an idle connection open. Many devices would notice its end only by losing their next request."""

    def _is_between_requests(self) -> bool:
        return self.cycle is not None and self.conn.their_state is h11.IDLE and not self.conn.trailing_data[0]

    def on_tick(self, seconds: float) -> None:
        """Ends the connection if its client has been too slow. So many seconds have passed since the last call."""
        unsent = self.transport.get_write_buffer_size()
        self._unread_s = self._unread_s + seconds if 0 < self._unsent <= unsent else 0
        self._unsent = unsent
        self.blocked_s = self.blocked_s + seconds if self.flow.write_paused else 0
        if self._unread_s >= UNREAD_S:
            self.transport.abort()
        elif self._is_between_requests():
            self._waited_s = 0
        elif self.conn.their_state in _RECEIVING and not self.transport.is_closing():
            self._waited_s += seconds
            if self._waited_s > REQUEST_S + self._received / SLOWEST_BYTES_A_SECOND:
                self._refuse(408, f"the request was not complete after {REQUEST_S} s; is its Content-Length right?")

    def resume_writing(self) -> None:
        self._unread_s = 0
        self.blocked_s = 0
        super().resume_writing()

    def on_response_complete(self) -> None:
        self._waited_s = 0
        self._received = 0
        super().on_response_complete()

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self.conn.their_state is not h11.MUST_CLOSE:  # h11 would take a line break behind the body for an error
            super().data_received(data)

    def handle_events(self) -> None:
        """Parses what has arrived. Devices send an empty line behind each body, and UTF-8 in URLs."""
        if self.conn.their_state is h11.IDLE and self.conn.our_state is h11.IDLE:
            pending, _ = self.conn.trailing_data
            request = _repaired_start(pending)
            if request != pending:
                self.conn = h11.Connection(h11.SERVER, REQUEST_HEAD_BYTES_MAX)
                if request:
                    self.conn.receive_data(request)
        was_receiving = self.conn.their_state in _RECEIVING
        super().handle_events()
        if was_receiving and self.conn.their_state in _RECEIVED and self.conn.our_state is h11.SEND_RESPONSE:
            self._check_body_end()

    def _check_body_end(self) -> None:
        """Refuses a request whose body goes on behind its stated length, before the application has seen its end."""
        pending, _ = self.conn.trailing_data
        has_sized_body = self.scope["method"] in ("POST", "PUT") and b"content-length" in dict(self.headers)
        if has_sized_body and not _may_follow_body(pending):
            self._refuse(400, "the body is longer than its Content-Length, which counts bytes and not characters")

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keeps the connection open for the answer if the client has only finished sending, as `nc` does."""
        if self.conn.their_state not in _RECEIVED or self.cycle.response_started or self.scheme == "https":
            return False
        self.cycle.keep_alive = False
        return True

    def send_400_response(self, msg: str) -> None:  # noqa: ARG002
        if self._head_lines > HEAD_LINES_MAX or len(self.conn.trailing_data[0]) > REQUEST_HEAD_BYTES_MAX:
            limits = f"{HEAD_LINES_MAX} headers and {REQUEST_HEAD_BYTES_MAX >> 10} KiB"
            self._refuse(431, f"a request's head has at most {limits}")
        else:
            cause = _parse_problem(sys.exception())
            self._refuse(400, f"the request is not valid HTTP: {cause}")

    def _refuse(self, status: int, sentence: str) -> None:
        """Answers in the application's place, unless that has begun to, and closes the connection."""
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            if self._received:  # browsers open connections in advance
                refusal_log.note(self.client[0] if self.client else "", "a request", status, sentence)
            problem = problem_of(HttpError(status, sentence))
            body = msgspec.json.encode(problem) + b"\n"
            headers = [("content-type", MEDIA_TYPE), ("content-length", str(len(body))), ("connection", "close")]
            self.transport.write(
                self.conn.send(h11.Response(status_code=status, headers=headers, reason=problem["title"]))
            )
            self.transport.write(body)
        if self.cycle is not None:
            self.cycle.disconnected = True
        self.transport.close()
