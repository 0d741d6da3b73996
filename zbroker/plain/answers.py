"""When a request is answered, and which results are kept.

A request that takes too long gets `again`, and its work goes on: on a starved machine, work that began anew each time
would never end. A repeated `fetch`, or `produce` with a ticket, waits for that work or gets its result. Two equal
requests of any other kind are two requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from time import monotonic
from typing import NamedTuple

from zbroker.errors import InternalError, Overloaded, RequestTimedOut, ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.plain.client import UserClient
from zbroker.plain.replies import Frames, refusal
from zbroker.plain.requests import Fetch, Produce, Request, parse_request

ANSWER_S = 1.8
KEPT_S = 10.0
KEPT_BYTES_MAX = 16 << 20
OPEN_BYTES_MAX = 64 << 20
"""Of all open requests. A user gets no more than remains free, so a single user cannot shut the others out."""
REQUEST_BYTES = 3000
FRAME_BYTES = 100
"""What a request and a frame count as, beside their bytes."""

logger = logging.getLogger("zbroker.plain")
Respond = Callable[[Frames], None]


class _Work:
    """The work on a request. `callers` has when each waiting caller gets `again`."""

    __slots__ = ("callers", "client", "request", "size", "task")
    task: asyncio.Task[None]

    def __init__(self, client: UserClient, request: Request) -> None:
        self.request = request
        self.client = client
        self.size = 0
        self.callers: list[tuple[float, Respond]] = []


class _Kept(NamedTuple):
    reply: Frames
    size: int
    expires_at: float


def _size_of(frames: Frames) -> int:
    return REQUEST_BYTES + FRAME_BYTES * len(frames) + sum(map(len, frames))


class Answers:
    """All open requests. `perform` does the work of a request."""

    def __init__(self, perform: Callable[[UserClient, Request], Awaitable[Frames]]) -> None:
        self._perform = perform
        self._loop = asyncio.get_running_loop()
        self._open: dict[Hashable, _Work] = {}
        self._open_bytes = 0
        self._user_bytes: Counter[UserClient] = Counter()
        self._kept: OrderedDict[Hashable, _Kept] = OrderedDict()
        self._kept_bytes = 0

    def on_request(self, client: UserClient, frames: Frames, respond: Respond) -> None:
        """Takes a request. `respond` is called once."""
        try:
            request = parse_request(frames, now_ms())
        except ZBrokerError as error:
            respond(refusal(error))
            return
        is_repeatable = isinstance(request, Fetch) or (isinstance(request, Produce) and request.ticket is not None)
        key = (client, *frames) if is_repeatable else object()
        if self._kept and key in self._kept:
            respond(self._kept[key].reply)
            return
        work = self._open.get(key)
        size = _size_of(frames) if work is None else REQUEST_BYTES
        if self._user_bytes[client] + size > OPEN_BYTES_MAX - self._open_bytes:
            respond(
                refusal(Overloaded("too many requests are open at this port; wait for replies, or try another node"))
            )
            return
        if work is None:
            work = self._open[key] = _Work(client, request)
            work.task = self._loop.create_task(self._run(key, work, request, is_repeatable))
        work.callers.append((monotonic() + ANSWER_S, respond))
        work.size += size
        self._open_bytes += size
        self._user_bytes[client] += size

    async def _run(self, key: Hashable, work: _Work, request: Request, is_repeatable: bool) -> None:
        try:
            reply = await self._perform(work.client, request)
        except ZBrokerError as error:
            reply = refusal(error)
        except Exception as error:
            logger.exception("the plain port has failed at a request", extra={"event": "plain_failed"})
            reply = refusal(InternalError(f"the plain port has failed ({type(error).__name__}); see its log"))
        del self._open[key]
        self._open_bytes -= work.size
        self._user_bytes[work.client] -= work.size
        if not self._user_bytes[work.client]:
            del self._user_bytes[work.client]
        for _, respond in work.callers:
            respond(reply)
        # A write that got a new producer id would be stored again, so its warning is kept even if it was sent.
        is_needed = not work.callers or (reply[0] == b"warning" and isinstance(request, Produce))
        if is_repeatable and is_needed and reply[0] != b"again":
            self._keep(key, _Kept(reply, work.size + _size_of(reply), monotonic() + KEPT_S))

    def _keep(self, key: Hashable, kept: _Kept) -> None:
        self._kept_bytes += kept.size
        while self._kept and self._kept_bytes > KEPT_BYTES_MAX:
            self._drop_oldest()
        self._kept[key] = kept

    def _drop_oldest(self) -> None:
        self._kept_bytes -= self._kept.popitem(last=False)[1].size

    def on_tick(self, now: float, cause_of: Callable[[Request], str] = lambda _request: "") -> None:
        """Answers the requests that are overdue, and drops old results. `cause_of` says why a request waits."""
        for work in self._open.values():
            while work.callers and work.callers[0][0] <= now:
                _, respond = work.callers.pop(0)
                cause = cause_of(work.request) or "the cluster has not answered yet"
                respond(refusal(RequestTimedOut(f"{cause}; repeat the request")))
        while self._kept and next(iter(self._kept.values())).expires_at <= now:
            self._drop_oldest()
