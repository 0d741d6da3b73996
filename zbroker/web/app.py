"""The routes, and the checks that every request passes: a known name in `Host`, an allowed origin, and a login."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, unquote_to_bytes

import msgspec
import yaml
from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zbroker._util.http_hosts import is_known_host
from zbroker.client.topic_patterns import is_pattern
from zbroker.errors import Forbidden, InvalidRequest, ServersUnreachable, ShuttingDown, ZBrokerError
from zbroker.formats.record_format import InputRecord
from zbroker.formats.times import now_ms
from zbroker.formats.values import depends_on_schema
from zbroker.security.keys import KeyFile
from zbroker.serving.reading import aside
from zbroker.topics import check_name
from zbroker.units import Address
from zbroker.version import __version__
from zbroker.web import origins, problems, writing
from zbroker.web.availability import status_fields
from zbroker.web.bodies import Body, BodyMemory
from zbroker.web.bookmarks import Bookmark
from zbroker.web.login import Login
from zbroker.web.pages import LIMIT_DEFAULT, Page, read_page, read_whole
from zbroker.web.parameters import CHOICES, RECORDS_MAX, Parameters, choose_period, parse_choices
from zbroker.web.problems import HttpError
from zbroker.web.spans import encode_record
from zbroker.web.static import OwnersFiles
from zbroker.web.stream_response import OpenStreams, StreamResponse
from zbroker.web.tables import Conditions, etag_of, names
from zbroker.web.users import Users

JSON = "application/json"
PROMPT_SHARE = 0.3
"""Of the timeout: how long `/health` and `/events` wait for the cluster before they answer."""
API_HEADERS = [
    (b"cache-control", b"no-store, no-transform"),
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"x-content-type-options", b"nosniff"),
]

_WHOLE_URL = re.compile(rb"https?://([^/]*)/?(.*)", re.IGNORECASE)
_WEIGHT = re.compile(r";\s*q=([01](?:\.\d*)?)")


class WebSettings(msgspec.Struct, frozen=True):
    """How `zbroker web` runs.

    Attributes:
        key: the process's own key, with which no request acts.
        scheme: the one that browsers use, which behind a proxy is not the server's.
        takes_passwords: False if they would cross the network unencrypted.
        hosts: names by which the server is reached, besides the machine's own.
    """

    listen: Address
    servers: str
    timeout: float
    key: KeyFile | None
    anonymous: KeyFile | None
    scheme: str
    takes_passwords: bool
    hosts: tuple[str, ...]
    origins: tuple[str, ...]
    static: Path | None


class _Request:
    """A request, and the answer's headers that all routes have."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, memory: BodyMemory) -> None:
        self.scope = scope
        self.method: str = scope["method"]
        self.headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        if url := _WHOLE_URL.fullmatch(scope["raw_path"]):  # as some modems send it (RFC 9112, section 3.2.2)
            self.headers["host"] = url[1].decode("latin-1")
            scope["raw_path"] = b"/" + url[2]
            scope["path"] = unquote(scope["raw_path"])
        self.body = Body(self.headers, receive, memory)
        self.answer_headers = API_HEADERS
        self.has_answer = False
        self.login: Login | None = None
        self._send = send

    def parameters(self, *known: str) -> Parameters:
        return Parameters(self.scope["query_string"], known)

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.has_answer = True
            message["headers"] = [*message["headers"], *self.answer_headers]
        await self._send(message)


Handler = Callable[[_Request], Awaitable[ASGIApp]]


class WebApp:
    """The ASGI application. It serves once `start` was called on the event loop."""

    def __init__(self, settings: WebSettings, streams_max: int) -> None:
        self.streams = OpenStreams(streams_max)
        self._settings = settings
        self._memory = BodyMemory()
        self._files = OwnersFiles(settings.static) if settings.static else None
        self._file_headers = [
            (b"cache-control", b"no-cache"),
            (b"content-security-policy", " ".join(["frame-ancestors 'self'", *settings.origins]).encode()),
            (b"cross-origin-resource-policy", b"same-origin"),
            (b"x-content-type-options", b"nosniff"),
        ]
        description = yaml.safe_load((files("zbroker.web") / "openapi.yaml").read_bytes())
        description["info"]["version"] = __version__
        if not (settings.key or settings.anonymous):
            del description["security"]
        self._description = msgspec.json.encode(description)

    def start(self) -> Users:
        """Opens the clients of the cluster."""
        settings = self._settings
        self._users = Users(
            settings.servers,
            settings.timeout,
            settings.key,
            settings.anonymous,
            takes_passwords=settings.takes_passwords,
        )
        return self._users

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = _Request(scope, receive, send, self._memory)
        try:
            response = await self._answer(request)
            await response(scope, receive, request.send)
        except ZBrokerError as error:
            await _refuse(request, error, receive)
        except asyncio.CancelledError:  # the process ends, and uvicorn would print a traceback
            if not request.has_answer:
                is_write = request.method in ("POST", "PUT", "DELETE")
                await _refuse(request, ShuttingDown("zbroker web was stopped", outcome_unknown=is_write), receive)
        finally:
            request.body.release()
            if request.login is not None:
                request.login.requests -= 1

    async def _answer(self, request: _Request) -> ASGIApp:
        settings = self._settings
        headers = request.headers
        if not is_known_host(headers.get("host", ""), settings.hosts):
            raise Forbidden(
                "zbroker web does not know itself by this name; if it is its own, start it with --host NAME"
            )
        handlers = self._route(request.scope["raw_path"])
        if handlers is None:
            return await self._file(request)
        origins.check_origin(headers, settings.scheme, settings.origins)
        if headers.get("origin") in settings.origins:
            request.answer_headers = API_HEADERS + origins.cors_headers(headers["origin"])
        handler = handlers.get("GET" if request.method == "HEAD" else request.method)
        if handler is not None:
            return await handler(request)
        methods = list(handlers)
        if "GET" in handlers:
            methods.append("HEAD")
        allow = {"allow": ", ".join([*methods, "OPTIONS"])}
        if request.method == "OPTIONS":
            return Response(status_code=204, headers=allow | origins.PREFLIGHT_HEADERS)
        raise HttpError(405, f"this route takes {allow['allow']}; {_advice(request)}", allow)

    def _route(self, path: bytes) -> Mapping[str, Handler] | None:
        """Returns a route's handlers by method. The path is still escaped, since a key can have any bytes."""
        match path.decode("latin-1").split("/", 3):
            case ["", "topics", topic] if topic:
                return {"POST": partial(self._post_value, unquote(topic))}
            case ["", "topics", topic, "records"]:
                name = unquote(topic)
                return {"GET": partial(self._get_page, name), "POST": partial(self._post_records, name)}
            case ["", "topics"]:
                return {"GET": self._get_topics}
            case ["", "events"]:
                return {"GET": self._get_events}
            case ["", "tables", table, key] if key:
                place = (unquote(table), unquote_to_bytes(key))
                write = partial(self._write_key, *place)
                return {"GET": partial(self._get_key, *place), "PUT": write, "DELETE": write}
            case ["", "health"]:
                return {"GET": self._get_health}
            case ["", "openapi.json"]:
                return {"GET": self._get_description}
        return None

    def _find_login(self, request: _Request) -> Awaitable[Login]:
        host, _ = request.scope["client"] or ("", 0)
        return self._users.login_of(request.headers.get("authorization"), host)

    async def _log_in(self, request: _Request) -> Login:
        """Returns the request's login, which stays open until the request is answered."""
        request.login = await self._find_login(request)
        request.login.requests += 1
        return request.login

    # Writing ---

    async def _post_value(self, topic: str, request: _Request) -> Response:
        login = await self._log_in(request)
        check_name(topic)
        parameters = request.parameters("key", "partition", "timestamp")
        record = InputRecord(
            key=parameters.data("key"),
            timestamp=parameters.number("timestamp"),
            partition=parameters.partition(),
            value=await request.body.read(),
        )
        (outcome,) = await writing.write(login, topic, [record])
        if isinstance(outcome, ZBrokerError):
            raise outcome
        warning = writing.warning_for_body(login, topic, record.value, request.headers.get("content-type", ""))
        return _json(writing.report(topic, outcome, warning))

    async def _post_records(self, topic: str, request: _Request) -> Response:
        login = await self._log_in(request)
        check_name(topic)
        request.parameters()
        body = await request.body.read()
        records = await writing.parse_records(body, await login.schema_of(topic))
        outcomes = await writing.write(login, topic, records)
        warnings = [record.warning if isinstance(record, InputRecord) else "" for record in records]
        answer = {"outcomes": [writing.report(topic, *pair) for pair in zip(outcomes, warnings, strict=True)]}
        errors = [outcome for outcome in outcomes if isinstance(outcome, ZBrokerError)]
        if not errors:
            return _json(answer)
        worst = next((error for error in errors if error.outcome_unknown), errors[0])
        problem = problems.problem_of(worst)
        stored = len(outcomes) - len(errors)
        problem["detail"] = f"{stored} of {len(outcomes)} records were stored; {problem['detail']}"
        headers = {} if stored else problems.headers_of(worst)  # repeating it all would store some records twice
        return _json(problem | answer, problem["status"], headers, problems.MEDIA_TYPE)

    # Reading ---

    async def _get_topics(self, request: _Request) -> Response:
        login = await self._log_in(request)
        request.parameters()
        await login.refresh()
        topics = [
            {"name": name, "partitions": len(topic.partitions), "cleanup": topic.settings.get("cleanup")}
            for name, topic in sorted(login.topics.items())
        ]
        return _json({"topics": topics})

    async def _get_page(self, topic: str, request: _Request) -> Response:
        login = await self._log_in(request)
        check_name(topic)
        parameters = request.parameters(*CHOICES, "format")
        choices = parse_choices(parameters, "earliest", now_ms(), RECORDS_MAX)
        is_csv = _wants_csv(parameters.text("format"), request.headers.get("accept", ""))
        if is_csv and choices.selection.as_text:
            raise InvalidRequest("values: CSV has a column for each field; for the stored text, add format=json")
        async with login.pages:
            if is_csv and choices.limit is None:
                page = await read_whole(login, topic, choices)
            else:
                page = await read_page(login, topic, choices, choices.limit or choices.last or LIMIT_DEFAULT)
            if not is_csv:
                return Response(page.to_json(), media_type=JSON)
            return Response(await aside(page.to_csv), headers=_csv_headers(topic, page, request), media_type="text/csv")

    async def _get_events(self, request: _Request) -> ASGIApp:
        parameters = request.parameters("topic", "status", *CHOICES)
        topics = parameters.texts("topic")
        if not topics:
            raise InvalidRequest("name a topic or a pattern, as in /events?topic=ovens&topic=sensors.*")
        for topic in topics:
            check_name(topic.replace("*", "x") if is_pattern(topic) else topic)
        choices = parse_choices(parameters, "latest", now_ms())
        if last_id := request.headers.get("last-event-id"):
            choices.bookmark = Bookmark.parse(last_id, "Last-Event-ID")
            choose_period(choices, is_stream=True)
            if choices.bookmark.is_finished:
                return Response(status_code=204)  # this status ends a browser's reconnects
        else:
            choices.bookmark.is_finished = False
            choices.bookmark.sent = 0
        log_in = partial(self._find_login, request)
        return StreamResponse(self.streams, log_in, topics, choices, self._settings.timeout * PROMPT_SHARE)

    # Tables ---

    async def _get_key(self, name: str, key: bytes, request: _Request) -> Response:
        login = await self._log_in(request)
        as_text = request.parameters("values").wants_text()
        table = await login.table(check_name(name))
        record = await table.get(key)
        if record is None:
            raise HttpError(404, f"key {key[:200].decode(errors='backslashreplace')!r} of table {name!r} has no value")
        headers = {"etag": etag_of(record.offset, record.value)}
        if names(request.headers.get("if-none-match", ""), record):
            return Response(status_code=304, headers=headers)
        schema = await login.schema_of(name) if depends_on_schema(record.value) else None
        line = await aside(partial(encode_record, record, schema, as_text=as_text))
        return Response(line + b"\n", headers=headers, media_type=JSON)

    async def _write_key(self, name: str, key: bytes, request: _Request) -> Response:
        login = await self._log_in(request)
        request.parameters()
        await login.wait_if_away()
        table = await login.table(check_name(name))
        value = await request.body.read() if request.method == "PUT" else None
        conditions = Conditions(request.headers.get("if-match"), request.headers.get("if-none-match"))
        revision = await table.write(key, value, conditions)
        headers = {} if value is None else {"etag": etag_of(revision, value)}
        warning = writing.warning_for_body(login, name, value, request.headers.get("content-type", ""))
        return _json(writing.report_place(name, 0, revision, warning), headers=headers)

    # Without a login ---

    async def _get_health(self, _request: _Request) -> Response:
        try:
            async with asyncio.timeout(self._settings.timeout * PROMPT_SHARE):
                await self._users.check_cluster()
        except (TimeoutError, ZBrokerError):  # anybody may ask, so the answer names no node and no file
            raise ServersUnreachable("no node of the cluster answers, or the key of zbroker web is refused") from None
        return _json({"status": "ok"} | status_fields(await self._users.why_not_serving()))

    async def _get_description(self, _request: _Request) -> Response:
        return Response(self._description, media_type=JSON)

    async def _file(self, request: _Request) -> Response:
        if self._files is None or request.method not in ("GET", "HEAD"):
            raise HttpError(404, f"there is no such route; {_advice(request)}")
        try:
            response = await self._files.get_response(self._files.get_path(request.scope), request.scope)
        except HTTPException:
            raise HttpError(404, f"there is no such route or file; {_advice(request)}") from None
        request.answer_headers = self._file_headers
        return response


def _json(value: Any, status: int = 200, headers: Mapping[str, str] | None = None, media_type: str = JSON) -> Response:
    return Response(msgspec.json.encode(value) + b"\n", status, headers, media_type)


async def _refuse(request: _Request, error: ZBrokerError, receive: Receive) -> None:
    request.body.release()
    headers = dict(problems.headers_of(error))
    if request.body.is_awaited:  # the body will never come
        headers["connection"] = "close"
    elif request.scope["http_version"] == "1.0" or "close" in request.headers.get("connection", "").lower():
        await request.body.discard()  # on a connection that stays open, uvicorn does that after the answer
    response = _json(problems.problem_of(error), problems.status_of(error), headers, problems.MEDIA_TYPE)
    await response(request.scope, receive, request.send)


def _advice(request: _Request) -> str:
    if request.method == "GET" and request.scope["path"].startswith("/topics/"):
        return "to read a topic, GET /topics/NAME/records"
    return "/openapi.json describes the routes"


def _wants_csv(form: str | None, accept: str) -> bool:
    if form not in (None, "json", "csv"):
        raise InvalidRequest(f"format: found {form[:40]!r}, expected json or csv")
    if form is None:
        return _preferred_type(accept) == "text/csv"
    return form == "csv"


def _preferred_type(accept: str) -> str:
    """Returns JSON or CSV, whichever `Accept` gives more weight or else names first."""
    weights = {}
    for item in accept.lower().split(","):
        media_type = item.partition(";")[0].strip()
        found = _WEIGHT.search(item)
        weight = float(found[1]) if found else 1.0
        if media_type in (JSON, "text/csv") and weight > 0:
            weights[media_type] = weight
    return max(weights, key=weights.__getitem__, default=JSON)


def _csv_headers(topic: str, page: Page, request: _Request) -> dict[str, str]:
    headers = {"content-disposition": f'attachment; filename="{topic}.csv"', "zbroker-gaps": str(len(page.gaps))}
    if page.has_more:
        kept = [pair for pair in request.scope["query_string"].split(b"&") if not pair.startswith(b"from=")]
        query = quote(b"&".join([*kept, b"from=" + page.bookmark.encode()]), safe="%&=+")
        headers["link"] = f'<?{query}>; rel="next"'
    return headers
