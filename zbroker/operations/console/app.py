"""Routes the console's HTTP requests, and refuses those that another website could have caused.

Any site that is open in the same browser can send requests to the console's port. So each request passes these checks.
A *visit* is the session of a browser that has signed in.

================================== ========================================================================
request                            needs
================================== ========================================================================
any                                a known name in `Host`, against DNS rebinding
`/api/…`                           no other origin, and a visit (`access`), except to sign in
POST, which alone changes anything the console's own `Origin`, its own header, and JSON
================================== ========================================================================
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from importlib.resources import files
from time import monotonic
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Message, Receive, Scope, Send

from zbroker.base.http_hosts import is_known_host
from zbroker.errors import (
    ClusterMismatch,
    Forbidden,
    InvalidRequest,
    KeyRefused,
    NotReady,
    ServersUnreachable,
    ZBrokerError,
)
from zbroker.gateways.http.parameters import parse_number
from zbroker.gateways.http.server import client_gone
from zbroker.gateways.reading.reading import aside
from zbroker.operations.console import forms, reading
from zbroker.operations.console.access import Visit, Visits
from zbroker.operations.console.actions import ACTIONS, Name
from zbroker.operations.console.client import Clients
from zbroker.operations.console.dead_jobs import read_job
from zbroker.operations.console.deletion import consequences_of_deletion
from zbroker.operations.console.feed import Feed, Subscription, problem_of
from zbroker.operations.console.plot import PlotQuery
from zbroker.operations.console.query import Query
from zbroker.operations.console.views import to_json
from zbroker.shared.security.keys import KeyFile, parse_key
from zbroker.shared.topics import SETTINGS

T = TypeVar("T")
Write = Callable[[bytes], Awaitable[None]]

PROOF_HEADER = "x-zbroker-console"
PARAMETERS_MAX = 50
COOKIE_BYTES_MAX = 32 << 10
SIGN_IN_BYTES_MAX = 4 << 10
INCOMPLETE = b"this export is incomplete: it was cut off here\n"
"""Behind a proxy that asks by HTTP/1.0, a cut connection looks like the file's end. This line is no JSON on purpose."""
PAGES = ("/", "/flow", "/topics", "/topic", "/app", "/view", "/groups", "/queues", "/services", "/clients", "/cluster")
HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
MEDIA_TYPES = {
    "html": "text/html",
    "js": "text/javascript",
    "css": "text/css",
    "svg": "image/svg+xml",
    "txt": "text/plain",
}


class ConsoleSettings(msgspec.Struct, frozen=True):
    """How a console runs.

    Attributes:
        key: the process's own key. A `shared` console, which is reached by HTTPS, never gives it to a visit.
        hosts: names by which the console is reached, besides the machine's own.
    """

    servers: str
    timeout: float
    key: KeyFile | None
    shared: bool
    read_only: bool
    hosts: tuple[str, ...]


class SignIn(msgspec.Struct, forbid_unknown_fields=True):
    """The link's token, or the content of a key file."""

    token: str = ""
    key: str = ""


class RecordAddress(msgspec.Struct):
    """One record, and how much of it is wanted. With `queue`, it is that of a dead job."""

    name: Name
    partition: Annotated[int, msgspec.Meta(ge=0, lt=2**31)]
    offset: str
    queue: str = ""
    whole: bool = False
    download: Literal["", "key", "value"] = ""


class Console:
    """The ASGI application."""

    def __init__(self, settings: ConsoleSettings, clients: Clients, visits: Visits) -> None:
        self._settings, self._clients, self._visits = settings, clients, visits
        self._files = {
            file.name: file.read_bytes() for file in (files("zbroker.operations.console") / "static").iterdir()
        }
        self._zipped = {name: gzip.compress(content) for name, content in self._files.items()}
        routes = [
            *(Route(path, self._file) for path in (*PAGES, "/static/{name}")),
            Route("/api/session", self._session),
            Route("/api/stream", self._stream),
            Route("/api/deletion", self._deletion),
            Route("/api/record", self._record),
            Route("/api/export", self._export),
            Route("/api/sign-in", self._sign_in, methods=["POST"]),
            Route("/api/sign-out", self._sign_out, methods=["POST"]),
            Route("/api/{action}", self._act, methods=["POST"]),
        ]
        handled = (ZBrokerError, HTTPException, ClientDisconnect)
        self._app = Starlette(routes=routes, exception_handlers=dict.fromkeys(handled, _refusal))
        self._app.router.redirect_slashes = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        started = False

        async def send_with_headers(message: Message) -> None:
            nonlocal started
            if message["type"] == "http.response.start":
                started = True
                message["headers"] = [*message["headers"], *((k.encode(), v.encode()) for k, v in HEADERS.items())]
            await send(message)

        request = Request(scope)
        why = self._why_refused(request)
        try:
            await (await _refusal(request, Forbidden(why)) if why else self._app)(scope, receive, send_with_headers)
        except asyncio.CancelledError:  # the process ends, and uvicorn would print a traceback
            if not started:
                stopped = NotReady("the console was stopped", outcome_unknown=request.method == "POST")
                await (await _refusal(request, stopped))(scope, receive, send_with_headers)

    def _why_refused(self, request: Request) -> str:
        headers = request.headers
        if request.scope["query_string"].count(b"&") >= PARAMETERS_MAX:
            return f"an address has at most {PARAMETERS_MAX} parameters"
        if sum(map(len, headers.getlist("cookie"))) > COOKIE_BYTES_MAX:
            return f"the browser has sent more than {COOKIE_BYTES_MAX:,} bytes of cookies; delete those of this host"
        host = headers.get("host", "")
        if not is_known_host(host, self._settings.hosts):
            return "the console does not know itself by this name; if it is its own, start it with --host NAME"
        site = headers.get("sec-fetch-site", "none")
        if request.scope["path"].startswith("/api/") and site not in ("same-origin", "none"):
            return "only the console's own pages may ask this"
        if request.method in ("GET", "HEAD"):
            return ""
        if headers.get("origin") != (origin := f"{'https' if self._settings.shared else 'http'}://{host}"):
            return f"only pages of {origin} may send this; a proxy has to serve HTTPS and pass the Host header on"
        if PROOF_HEADER not in headers or headers.get("content-type") != "application/json":
            return f"expected application/json, and the header {PROOF_HEADER}"
        return ""

    async def _file(self, request: Request) -> Response:
        name = request.path_params.get("name", "index.html")
        if name not in self._files:
            raise HTTPException(404)
        media_type = MEDIA_TYPES[name.rpartition(".")[2]]
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(self._zipped[name], media_type=media_type, headers={"content-encoding": "gzip"})
        return Response(self._files[name], media_type=media_type)

    # Visits ---

    def _cookie(self, request: Request) -> str:
        """The cookie's name. It has the port that the browser sees, which behind a tunnel is not the console's."""
        port = request.headers.get("host", "").rpartition(":")[2]
        prefix = "__Host-" if self._settings.shared else ""
        return f"{prefix}zbroker-console-{port if port.isdecimal() else 'default'}"

    def _find_visit(self, request: Request) -> Visit | None:
        proof = request.headers.get(PROOF_HEADER, request.query_params.get("proof", ""))  # a link has no headers
        return self._visits.find(request.cookies.get(self._cookie(request), ""), proof, monotonic())

    def _visit(self, request: Request) -> Visit:
        if visit := self._find_visit(request):
            return visit
        raise HTTPException(401, "you are not signed in")

    async def _session(self, request: Request) -> Response:
        found = {
            "signed_in": self._find_visit(request) is not None,
            "shared": self._settings.shared,
            "read_only": self._settings.read_only,
            "topic_settings": {name: setting.description for name, setting in SETTINGS.items()},
        }
        return _json(found)

    async def _sign_in(self, request: Request) -> Response:
        given, key = await _body(request, SignIn, SIGN_IN_BYTES_MAX), self._settings.key
        if self._settings.shared:
            key = parse_key(given.key.encode())
            async with self._clients.open(key, known=False) as client:
                await client.topics()
        elif not self._visits.redeem(given.token):
            raise Forbidden("this link was used already, or is from an earlier start")
        visit = self._visits.begin(key, monotonic())
        response = _json({"proof": visit.proof})
        response.set_cookie(
            self._cookie(request), visit.cookie, httponly=True, samesite="strict", secure=self._settings.shared
        )
        return response

    async def _sign_out(self, request: Request) -> Response:
        self._visits.end(self._visit(request))
        return _json(None)

    # The cluster ---

    async def _stream(self, request: Request) -> Response:
        visit, wanted = self._visit(request), _parameters(request, Subscription)
        query = _parameters(request, Query) if wanted.records or wanted.plot else None
        plot = _parameters(request, PlotQuery) if wanted.plot else None

        async def feed(write: Write) -> None:
            async with self._clients.open(visit.key) as client:
                with contextlib.suppress(KeyRefused, ClusterMismatch):  # the page was told, and connects again
                    await Feed(self._clients, client, visit.meter, wanted, write).run(
                        query, plot, request.headers.get("last-event-id", "")
                    )

        return LongResponse(visit, feed, {"content-type": "text/event-stream", "x-accel-buffering": "no"})

    async def _deletion(self, request: Request) -> Response:
        async with self._clients.open(self._visit(request).key) as client:
            return _json(await consequences_of_deletion(client, [request.query_params.get("topic", "")]))

    async def _record(self, request: Request) -> Response:
        visit, at = self._visit(request), _parameters(request, RecordAddress)
        async with self._clients.open(visit.key) as client:
            place = (at.name, at.partition, parse_number(at.offset, "offset"))
            record = await (read_job(client, at.queue, *place) if at.queue else reading.read_one(client, *place))
            topic = await client.find(at.name)
        if at.download:
            name = f"{record.topic}-{record.partition}-{record.offset}-{at.download}.bin"
            return Response(record.key if at.download == "key" else record.value, headers=_attachment(name))
        return _json(await aside(partial(forms.detail_of, record, topic.schema, whole=at.whole)))

    async def _export(self, request: Request) -> Response:
        visit, query = self._visit(request), _parameters(request, Query)

        async def export(write: Write) -> None:
            async with self._clients.open(visit.key) as client:
                async for lines in reading.export(client, query):
                    await write(lines)

        return LongResponse(visit, export, _attachment(f"{query.name}.jsonl"), INCOMPLETE)

    async def _act(self, request: Request) -> Response:
        visit, kind = self._visit(request), ACTIONS.get(request.path_params["action"])
        if kind is None:
            raise HTTPException(404)
        if self._settings.read_only:
            raise Forbidden("this console was started with --read-only, and changes nothing")
        action = await _body(request, kind, kind.BODY_BYTES_MAX)
        async with self._clients.open(visit.key) as client:
            return _json(await action.run(client))


class LongResponse(Response):
    """What a coroutine writes. The coroutine is cancelled as soon as the browser goes away, or the visit ends.

    An error before the first write is the answer. After it, `cut_off` is written and the connection is cut, so that a
    download counts as failed.
    """

    def __init__(
        self,
        visit: Visit,
        run: Callable[[Write], Coroutine[Any, Any, None]],
        headers: dict[str, str],
        cut_off: bytes = b"",
    ) -> None:
        self._visit, self._run, self._cut_off, self._started = visit, run, cut_off, False
        self.raw_headers = [(name.encode(), value.encode()) for name, value in headers.items()]

    async def __call__(self, _scope: Scope, receive: Receive, send: Send) -> None:
        async def write(body: bytes, more: bool = True) -> None:
            self._visit.seen_at = monotonic()
            if not self._started:
                self._started = True
                await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            await send({"type": "http.response.body", "body": body, "more_body": more})

        work = asyncio.create_task(self._run(write))
        ends = [asyncio.create_task(client_gone(receive)), asyncio.create_task(self._visit.ended.wait())]
        await asyncio.wait([work, *ends], return_when=asyncio.FIRST_COMPLETED)
        for task in (work, *ends):
            task.cancel()
        await asyncio.wait([work])
        if self._cut_off and self._started and (work.cancelled() or work.exception()):
            await write(self._cut_off)
        if work.cancelled():
            return
        if self._started and isinstance(work.exception(), ZBrokerError):
            logging.getLogger("zbroker").warning("a download was cut off: %s", work.exception())
            return
        work.result()
        await write(b"", more=False)


def _json(value: Any, status: int = 200) -> Response:
    return Response(to_json(value), status, media_type="application/json")


def _attachment(name: str) -> dict[str, str]:
    """The headers of a download. They are sent only for a topic that exists, whose name needs no escapes."""
    return {"content-type": "application/octet-stream", "content-disposition": f'attachment; filename="{name}"'}


async def _refusal(_request: Request, error: Exception) -> Response:
    if isinstance(error, ZBrokerError):
        status = (
            403
            if isinstance(error, Forbidden | KeyRefused)
            else 503
            if isinstance(error, NotReady | ServersUnreachable)
            else 400
        )
        return _json(problem_of(error), status)
    status, sentence = (error.status_code, error.detail) if isinstance(error, HTTPException) else (400, "cut off")
    return _json(problem_of(InvalidRequest(sentence)), status)


def _parameters(request: Request, kind: type[T]) -> T:
    try:
        return msgspec.convert(dict(request.query_params), kind, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the address is malformed: {error}") from None


async def _body(request: Request, kind: type[T], limit: int) -> T:
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > limit:
            raise HTTPException(413, f"that is too large: the console takes {limit:,} bytes here")
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidRequest(f"the request is malformed: {error}") from None
