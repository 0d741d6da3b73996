"""Routes the HTTP requests of `zbroker web`, answers those that read, and turns errors into responses.

A request to the API passes three checks. Its `Host` must be a name of this server, so that a foreign page cannot reach
it by pointing its own name here. If a browser has sent it, its origin must be allowed. And its credentials must give it
a *login*, which is its user's clients of the cluster; only `/health`, `/openapi.json` and the method OPTIONS need none.
A path that is no route is looked up in the folder of `--static`.

A *page* of records is one response of `/topics/NAME/records`, and a *stream* is the open response of `/events`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib.resources import files
from pathlib import Path
from urllib.parse import quote, unquote, unquote_to_bytes

import msgspec
import yaml
from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from zbroker.base.http_hosts import is_known_host
from zbroker.base.units import Address
from zbroker.client.topic_patterns import is_pattern
from zbroker.errors import Forbidden, InvalidRequest, ServersUnreachable, ShuttingDown, ZBrokerError
from zbroker.formats.message_parts import describe_omission
from zbroker.formats.times import now_ms
from zbroker.formats.values import are_json
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.web import origins, problems
from zbroker.gateways.web.availability import status_fields
from zbroker.gateways.web.bodies import BodyMemory
from zbroker.gateways.web.bookmarks import Bookmark
from zbroker.gateways.web.downloads import PIECE_BYTES, Downloads
from zbroker.gateways.web.file_budget import FileBudget
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.pages import LIMIT_DEFAULT, Page, read_page, read_whole
from zbroker.gateways.web.parameters import CHOICES, RECORDS_MAX, choose_period, parse_choices
from zbroker.gateways.web.problems import HttpError
from zbroker.gateways.web.request import API_HEADERS, JSON, Request, json_response
from zbroker.gateways.web.spans import encode_record
from zbroker.gateways.web.static import OwnersFiles
from zbroker.gateways.web.stream_response import OpenStreams, StreamResponse
from zbroker.gateways.web.tables import etag_of, names
from zbroker.gateways.web.users import Users
from zbroker.gateways.web.write_routes import WriteRoutes
from zbroker.shared.security.keys import KeyFile
from zbroker.shared.topics import check_name
from zbroker.version import __version__

PROMPT_SHARE = 0.3
"""Of the timeout: how long `/health` and `/events` wait for the cluster before they answer."""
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
    ignored_parameters: tuple[str, ...] = ()


Handler = Callable[[Request], Awaitable[ASGIApp]]


class WebApp:
    """The ASGI application. It serves once `start` was called on the event loop."""

    def __init__(self, settings: WebSettings, budget: FileBudget) -> None:
        self.streams = OpenStreams(budget.streams_max)
        self._settings = settings
        self._memory = BodyMemory()
        self._budget = budget
        self._downloads = Downloads()
        self.writes = WriteRoutes(self._find_login, self._downloads, settings.ignored_parameters)
        self._files = OwnersFiles(settings.static) if settings.static else None
        self._file_headers = [
            (b"cache-control", b"no-cache"),
            (b"content-security-policy", " ".join(["frame-ancestors 'self'", *settings.origins]).encode()),
            (b"cross-origin-resource-policy", b"same-origin"),
            (b"x-content-type-options", b"nosniff"),
        ]
        description = yaml.safe_load((files("zbroker.gateways.web") / "openapi.yaml").read_bytes())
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
            files=self._budget,
        )
        return self._users

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive, send, self._memory)
        try:
            await self._respond(request, receive)
        except ZBrokerError as error:
            await _refuse(request, error, receive)
        except asyncio.CancelledError:  # the process ends, and uvicorn would print a traceback
            if not request.has_answer:
                is_write = request.method in ("POST", "PUT", "DELETE")
                await _refuse(request, ShuttingDown("zbroker web was stopped", outcome_unknown=is_write), receive)

    async def _respond(self, request: Request, receive: Receive) -> None:
        release = request.hold()
        try:
            response = await self._answer(request)
        finally:
            release()
        if type(response) is Response and len(response.body) > PIECE_BYTES:
            if request.method == "GET":  # a write that was made has to get its outcomes
                self._downloads.check_room(len(response.body))
            await self._downloads.send(response, request.send)
        else:
            await response(request.scope, receive, request.send)

    async def _answer(self, request: Request) -> ASGIApp:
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
                return {"POST": partial(self.writes.post_value, unquote(topic))}
            case ["", "topics", topic, "records"]:
                name = unquote(topic)
                return {"GET": partial(self._get_page, name), "POST": partial(self.writes.post_records, name)}
            case ["", "topics"]:
                return {"GET": self._get_topics}
            case ["", "events"]:
                return {"GET": self._get_events}
            case ["", "tables", table, key] if key:
                place = (unquote(table), unquote_to_bytes(key))
                write = partial(self.writes.write_key, *place)
                return {"GET": partial(self._get_key, *place), "PUT": write, "DELETE": write}
            case ["", "health"]:
                return {"GET": self._get_health}
            case ["", "openapi.json"]:
                return {"GET": self._get_description}
        return None

    def _find_login(self, request: Request) -> Awaitable[Login]:
        return self._users.login_of(request.headers.get("authorization"), request.host)

    async def _log_in(self, request: Request) -> Login:
        """Returns the request's login, which stays open until the request is answered."""
        return request.use(await self._find_login(request))

    # Reading ---

    async def _get_topics(self, request: Request) -> Response:
        login = await self._log_in(request)
        request.parameters()
        await login.refresh()
        topics = [
            {"name": name, "partitions": len(topic.partitions), "cleanup": topic.settings.get("cleanup")}
            for name, topic in sorted(login.topics.items())
        ]
        return json_response({"topics": topics})

    async def _get_page(self, topic: str, request: Request) -> Response:
        login = await self._log_in(request)
        check_name(topic)
        parameters = request.parameters(*CHOICES, "format")
        choices = parse_choices(parameters, "earliest", now_ms(), RECORDS_MAX)
        is_csv = _wants_csv(parameters.text("format"), request.headers.get("accept", ""))
        if is_csv and choices.selection.as_text:
            raise InvalidRequest("values: CSV has a column for each field; for the stored text, add format=json")
        async with self._downloads.page_permit(login.pages):
            if is_csv and choices.limit is None:
                page = await read_whole(login, topic, choices)
            else:
                page = await read_page(login, topic, choices, choices.limit or choices.last or LIMIT_DEFAULT)
            if not is_csv:
                return Response(page.to_json(), media_type=JSON)
            return Response(await aside(page.to_csv), headers=_csv_headers(topic, page, request), media_type="text/csv")

    async def _get_events(self, request: Request) -> ASGIApp:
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

    async def _get_key(self, name: str, key: bytes, request: Request) -> Response:
        login = await self._log_in(request)
        as_text = request.parameters("values").wants_text()
        table = await login.table(check_name(name))
        record = await table.get(key)
        if record is None:
            raise HttpError(404, f"key {key[:200].decode(errors='backslashreplace')!r} of table {name!r} has no value")
        headers = {"etag": etag_of(record.offset, record.value)}
        if names(request.headers.get("if-none-match", ""), record):
            return Response(status_code=304, headers=headers)
        schema = login.known_schema(name) if are_json([record.value]) else await login.schema_of(name)
        line = await aside(partial(encode_record, record, schema, as_text=as_text))
        return Response(line + b"\n", headers=headers, media_type=JSON)

    # Without a login ---

    async def _get_health(self, _request: Request) -> Response:
        try:
            async with asyncio.timeout(self._settings.timeout * PROMPT_SHARE):
                await self._users.check_cluster()
        except (TimeoutError, ZBrokerError):  # anybody may ask, so the answer names no node and no file
            raise ServersUnreachable("no node of the cluster answers, or the key of zbroker web is refused") from None
        return json_response({"status": "ok"} | status_fields(await self._users.why_not_serving()))

    async def _get_description(self, _request: Request) -> Response:
        return Response(self._description, media_type=JSON)

    async def _file(self, request: Request) -> Response:
        if self._files is None or request.method not in ("GET", "HEAD"):
            raise HttpError(404, f"there is no such route; {_advice(request)}")
        try:
            response = await self._files.get_response(self._files.get_path(request.scope), request.scope)
        except HTTPException:
            raise HttpError(404, f"there is no such route or file; {_advice(request)}") from None
        request.answer_headers = self._file_headers
        return response


async def _refuse(request: Request, error: ZBrokerError, receive: Receive) -> None:
    error.__traceback__ = None  # its frames can hold a whole body or page
    request.log_refusal(problems.status_of(error), str(error))
    headers = dict(problems.headers_of(error))
    if request.body.is_awaited:  # the body will never come
        headers["connection"] = "close"
    elif request.scope["http_version"] == "1.0" or "close" in request.headers.get("connection", "").lower():
        await request.body.discard()  # on a connection that stays open, uvicorn does that after the answer
    response = json_response(problems.problem_of(error), problems.status_of(error), headers, problems.MEDIA_TYPE)
    await response(request.scope, receive, request.send)


def _advice(request: Request) -> str:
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


def _csv_headers(topic: str, page: Page, request: Request) -> dict[str, str]:
    headers = {"content-disposition": f'attachment; filename="{topic}.csv"', "zbroker-gaps": str(len(page.gaps))}
    if omission := describe_omission((entry.record for entry in page.entries), "CSV", "format=json has them"):
        headers["zbroker-warning"] = omission
    if page.has_more:
        kept = [pair for pair in request.scope["query_string"].split(b"&") if not pair.startswith(b"from=")]
        query = quote(b"&".join([*kept, b"from=" + page.bookmark.encode()]), safe="%&=+")
        headers["link"] = f'<?{query}>; rel="next"'
    return headers
