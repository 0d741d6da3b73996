"""Runs the HTTP response to `GET /events`, around the `Stream` that produces its records.

A browser's `EventSource` gives up for good after an error status. So while the cluster is away, the response begins
with status 200 all the same, and waits. Regular comment lines keep proxies from closing a quiet stream. If the client
asks for it, the event `status` tells every few seconds whether the stream is up to date. The response ends when the
stream does, the client leaves, or the server stops.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TypeVar

from starlette.types import Receive, Scope, Send

from zbroker.client.cluster_wait import is_cluster_away
from zbroker.errors import Overloaded, ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.gateways.http.server import client_gone
from zbroker.gateways.web.availability import Reason, status_fields
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import Choices
from zbroker.gateways.web.problems import problem_of, status_of
from zbroker.gateways.web.streams import RECONNECT_MS, Stream, event
from zbroker.gateways.web.tails import RETRY_S

T = TypeVar("T")

COMMENT_INTERVAL_S = 15.0
STATUS_INTERVAL_S = 2.0
HEADERS = [(b"content-type", b"text/event-stream; charset=utf-8"), (b"x-accel-buffering", b"no")]


class OpenStreams:
    """The streams of the whole server. `stopping` ends them all."""

    def __init__(self, count_max: Callable[[], int]) -> None:
        self.count = 0
        self.count_max = count_max
        self.stopping = asyncio.Event()


class StreamResponse:
    """An ASGI application for one stream.

    An error that the client has to fix is raised if it comes within `status_wait_s`, and becomes the status. After that
    the status is 200, and the error is an event `problem` that ends the stream.
    """

    def __init__(
        self,
        streams: OpenStreams,
        log_in: Callable[[], Awaitable[Login]],
        names: list[str],
        choices: Choices,
        status_wait_s: float,
    ) -> None:
        self._streams = streams
        self._log_in = log_in
        self._names = names
        self._choices = choices
        self._status_wait_s = min(status_wait_s, STATUS_INTERVAL_S) if choices.wants_status else status_wait_s
        self._stream: Stream | None = None
        self._started = asyncio.Event()
        self._writing = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        streams = self._streams
        if streams.count >= streams.count_max():
            raise Overloaded(f"{streams.count} streams are open already; close some, or run another `zbroker web`")
        self._send = send
        self._is_head = scope["method"] == "HEAD"
        streams.count += 1
        work = asyncio.create_task(self._serve())
        others = [client_gone(receive), streams.stopping.wait(), self._keep_open()]
        if self._choices.wants_status:
            others.append(self._report_status())
        tasks = [work, *map(asyncio.create_task, others)]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            streams.count -= 1
            for task in tasks:
                task.cancel()
        await asyncio.wait(tasks)
        last = b""
        try:
            if not work.cancelled():
                work.result()
        except ZBrokerError as error:
            if not self._started.is_set() and status_of(error) < 500:
                raise
            last = event("problem", problem_of(error))
        await self._write(last, is_last=True)

    async def _write(self, data: bytes, *, is_last: bool = False) -> None:
        async with self._writing:  # a status must not overtake records that wait for a slow client
            if not self._started.is_set():
                self._started.set()
                await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
            await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})

    async def _report_status(self) -> None:
        await self._started.wait()
        while True:
            reason: Reason | None = "unreachable"
            if self._stream is not None:
                reason = await self._stream.why_not_current(self._write)
            await self._write(event("status", status_fields(reason) | {"time": now_ms()}))
            await asyncio.sleep(STATUS_INTERVAL_S)

    async def _keep_open(self) -> None:
        await asyncio.sleep(self._status_wait_s)
        if not self._started.is_set():
            self._choices.pin_latest()
            bookmark = self._choices.bookmark
            is_pinned = bookmark.opened_at is not None and not bookmark.has_begun
            id_line = b"id: %b\n" % bookmark.format_head() if is_pinned else b""
            await self._write(b": waiting for the cluster\n%bretry: %d\n\n" % (id_line, RECONNECT_MS))
        while not self._is_head:
            await asyncio.sleep(COMMENT_INTERVAL_S)
            await self._write(b":\n\n")
            if self._stream is not None:
                self._stream.send_id_soon()

    async def _serve(self) -> None:
        login = await _when_cluster_answers(self._log_in, unless=(Overloaded,))
        login.requests += 1
        try:
            with contextlib.closing(Stream(login, self._names, self._choices)) as self._stream:
                await _when_cluster_answers(self._stream.open)
                if not self._is_head:
                    await self._stream.run(self._write)
        finally:
            login.requests -= 1


async def _when_cluster_answers(call: Callable[[], Awaitable[T]], unless: tuple[type[ZBrokerError], ...] = ()) -> T:
    while True:
        try:
            return await call()
        except ZBrokerError as error:
            if isinstance(error, unless) or not is_cluster_away(error):
                raise
        await asyncio.sleep(RETRY_S)
