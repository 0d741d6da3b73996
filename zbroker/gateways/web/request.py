"""One request: its headers, parameters and body, and what it holds until it is answered.

A request keeps its user's clients, the *login*, from being closed, and its body counts towards the limit of memory.
Both last until every `hold` is released. A write with an `Idempotency-Key` has a hold of its own, since it may go on
after the response.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any
from urllib.parse import unquote, unquote_plus

import msgspec
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from zbroker.errors import InvalidRequest
from zbroker.gateways.web.bodies import Body, BodyMemory
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import Parameters
from zbroker.gateways.web.refusals import is_ordinary, refusal_log

JSON = "application/json"
API_HEADERS = [
    (b"cache-control", b"no-store, no-transform"),
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"x-content-type-options", b"nosniff"),
]

_WHOLE_URL = re.compile(rb"https?://([^/]*)/?(.*)", re.IGNORECASE)


class Request:
    """A request, and the answer's headers that all routes have."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, memory: BodyMemory) -> None:
        self.scope = scope
        self.method: str = scope["method"]
        self.headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        if url := _WHOLE_URL.fullmatch(scope["raw_path"]):  # as some modems send it (RFC 9112, section 3.2.2)
            self.headers["host"] = url[1].decode("latin-1")
            scope["raw_path"] = b"/" + url[2]
            scope["path"] = unquote(scope["raw_path"])
        self.body = Body(self.headers, receive, memory, scope.get("state"))
        self.idempotency_key = self.headers.get("idempotency-key")
        self.host: str = scope["client"][0] if scope["client"] else ""
        self.answer_headers = API_HEADERS
        self.has_answer = False
        self._login: Login | None = None
        self._holds = 0
        self._send = send

    def parameters(self, *known: str) -> Parameters:
        """Returns the query's parameters. Raises `InvalidRequest` for an unknown name."""
        return Parameters(self.scope["query_string"], known)

    def write_parameters(self, ignored: Collection[str], *known: str) -> Parameters:
        """Returns the parameters of a write, without those that a webhook adds for its own purposes."""
        query = self.scope["query_string"]
        if ignored:
            pairs = query.split(b"&")
            query = b"&".join(pair for pair in pairs if unquote_plus(pair.partition(b"=")[0].decode()) not in ignored)
        try:
            return Parameters(query, known)
        except InvalidRequest as error:
            advice = "if the sender cannot leave a parameter out, start zbroker web with --ignore-parameter NAME"
            raise InvalidRequest(f"{error}; {advice}") from None

    def use(self, login: Login) -> Login:
        """Returns the login, and keeps it open while the request is held."""
        self._login = login
        login.requests += 1
        return login

    def hold(self) -> Callable[[], None]:
        """Keeps the login open and the body counted, until the returned function is called."""
        self._holds += 1
        return self._release

    def _release(self) -> None:
        self._holds -= 1
        if not self._holds:
            self.body.release()
            if self._login is not None:
                self._login.requests -= 1

    def log_refusal(self, status: int, detail: str) -> None:
        """Logs an error status, unless it is part of ordinary use."""
        if not is_ordinary(self.method, status, has_credentials="authorization" in self.headers):
            refusal_log.note(self.host, f"{self.method} {self.scope['path']}", status, detail)

    async def send(self, message: Message) -> None:
        """Sends an ASGI message, with the common headers."""
        if message["type"] == "http.response.start":
            self.has_answer = True
            message["headers"] = [*message["headers"], *self.answer_headers]
        await self._send(message)


def json_response(
    value: Any, status: int = 200, headers: Mapping[str, str] | None = None, media_type: str = JSON
) -> Response:
    """Returns a response with one line of JSON."""
    return Response(msgspec.json.encode(value) + b"\n", status, headers, media_type)
