"""One client's connection: `serving.connection` with time limits, and with the habits of devices and scripts."""

from __future__ import annotations

from typing import Any

import h11
import msgspec

from zbroker.serving.connection import HEAD_LINES_MAX, Connection
from zbroker.serving.http_server import REQUEST_HEAD_BYTES_MAX
from zbroker.web.problems import MEDIA_TYPE, HttpError, problem_of

REQUEST_S = 30
"""The time for a request to arrive, to which each `SLOWEST_BYTES_A_SECOND` of it add a second."""
SLOWEST_BYTES_A_SECOND = 4 << 10
UNREAD_S = 30
"""A client that has taken nothing of its answer for so long is dropped."""

_RECEIVING = (h11.IDLE, h11.SEND_BODY)
_RECEIVED = (h11.DONE, h11.MUST_CLOSE, h11.MIGHT_SWITCH_PROTOCOL)  # type: ignore[attr-defined]  # not in __all__
"""The last state is that after `Upgrade: h2c`, which Java's client sends by default."""
_METHODS = (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH")


def _may_follow_body(data: bytes) -> bool:
    """Returns whether bytes are only padding, or the beginning of a request as far as it has arrived."""
    word = data.lstrip(b"\r\n \0").partition(b" ")[0]
    return any(method.startswith(word) for method in _METHODS)


class WebConnection(Connection):
    """See the module."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._waited_s = 0.0
        self._received = 0
        self._unsent = 0
        self._unread_s = 0.0

    def on_tick(self, seconds: float) -> None:
        """Ends the connection if its client has been too slow. So many seconds have passed since the last call."""
        unsent = self.transport.get_write_buffer_size()
        self._unread_s = self._unread_s + seconds if 0 < self._unsent <= unsent else 0
        self._unsent = unsent
        if self._unread_s >= UNREAD_S:
            self.transport.abort()
        elif self.conn.their_state in _RECEIVING and not self.transport.is_closing():
            self._waited_s += seconds
            if self._waited_s > REQUEST_S + self._received / SLOWEST_BYTES_A_SECOND:
                self._refuse(408, f"the request was not complete after {REQUEST_S} s; is its Content-Length right?")

    def resume_writing(self) -> None:
        self._unread_s = 0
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
        """Skips empty lines before a request (RFC 9112, section 2.2). Devices send one behind each body."""
        if self.conn.their_state is h11.IDLE and self.conn.our_state is h11.IDLE:
            pending, _ = self.conn.trailing_data
            if pending.startswith((b"\r", b"\n")):
                self.conn = h11.Connection(h11.SERVER, REQUEST_HEAD_BYTES_MAX)
                if request := pending.lstrip(b"\r\n"):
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
            self._refuse(
                400, "the request is not valid HTTP: it needs a Host header, and escapes for spaces in its URL"
            )

    def _refuse(self, status: int, sentence: str) -> None:
        """Answers in the application's place, unless that has begun to, and closes the connection."""
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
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
