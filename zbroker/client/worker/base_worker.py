"""Provides what `QueueWorker` and `AsyncQueueWorker` share: their options, and everything but running handlers.

The worker's core (`WorkerLoop`) runs on the client's thread, where it asks the queue's coordinator for jobs and renews
their leases. This module posts the application's calls to it, and waits through a `Waiter`, which either blocks or
awaits. A `Demand` is one call's request for jobs. Jobs are deserialized here, and rejected if that fails.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import random
import secrets
import socket
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Literal

from zbroker.base.lease_limit import LEASES_MAX
from zbroker.base.units import Address
from zbroker.client.base_client import BaseClient, parse_server_argument, require
from zbroker.client.consumer.consumer_settings import check_seconds
from zbroker.client.latch import check_timeout, wait_timed_out
from zbroker.client.logger import log
from zbroker.client.network.connection import Connection
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.serializers import Deserializer
from zbroker.client.serializers import deserializer as make_deserializer
from zbroker.client.value_type import HasValues, Value
from zbroker.client.waiter import Waiter
from zbroker.client.worker import suspects
from zbroker.client.worker.declaration import WorkerSettings
from zbroker.client.worker.job import Job, error_text
from zbroker.client.worker.pools import is_pool_iterator
from zbroker.client.worker.worker_loop import CLOSE_TIMEOUT, HUNG_TIMEOUTS, Demand, OnDone, WorkerLoop
from zbroker.errors import ClientClosed, InvalidRequest, WorkerFailed, ZBrokerError, clone_error
from zbroker.shared.queue_settings import QUEUE_TOPICS_MAX, check_queue_name, settings_to_send
from zbroker.shared.schemas.encodings import ENCODINGS, check_encoding
from zbroker.shared.schemas.foreign_values import with_advice
from zbroker.shared.security.keys import KeyFile, KeyOption, find_key
from zbroker.shared.topics import check_name

FAILURE_GRACE = 1.0
"""Seconds that a failed worker waits for its running handlers before it leaves the queue.

A job that is still running when it leaves uses up an attempt. The wait spares the jobs that a broken pool is about to
refuse. Those are released, which uses no attempt (`pools`).
"""
WORKER_ID_MAX = 64
"""The most characters that a node accepts."""

_COLLECTIONS = (list, tuple, set, frozenset, deque, dict)


class BaseWorker(BaseClient, HasValues[Value]):
    """The base class of `QueueWorker` and `AsyncQueueWorker`. `QueueWorker` describes the arguments."""

    _new_waiter: Callable[[], Waiter]

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *topics: str,
        queue: str,
        settings: Mapping[str, int | str] | None = None,
        job_timeout: float | None = None,
        deserializer: Literal["msgpack", "json"] | Callable[..., Value] | None = None,
        key_deserializer: Deserializer = None,
        request_timeout: float = 10.0,
        wait_for_cluster: bool = False,
        key: KeyOption = None,
        client_id: str = "zbroker-worker",
    ) -> None:
        key_file = find_key(key)
        addresses = parse_server_argument(servers, key_file)
        require(isinstance(queue, str), f"queue is a name, not {queue!r}")
        require(len(topics) <= QUEUE_TOPICS_MAX, f"a queue has at most {QUEUE_TOPICS_MAX} topics, not {len(topics)}")
        for topic in topics:
            require(isinstance(topic, str), f"pass each topic name as a separate argument; found {topic!r}")
            check_name(topic)
        require(isinstance(settings, Mapping | None), f'settings is a dict such as {{"attempts": 3}}, not {settings!r}')
        check_seconds(request_timeout=request_timeout)
        check_timeout(job_timeout, "job_timeout")
        require(job_timeout != 0, "a job_timeout of 0 would fail every job; use None for no limit")
        options = WorkerSettings(
            check_queue_name(queue), tuple(dict.fromkeys(topics)), settings_to_send(settings or {}), job_timeout,
            request_timeout, client_id[:255], wait_for_cluster, needs_schemas=deserializer in ENCODINGS,
        )  # fmt: skip
        self._encoding = deserializer
        chosen = {"key": make_deserializer(key_deserializer), "value": make_deserializer(deserializer)}
        self._deserializers = [(field, decode) for field, decode in chosen.items() if decode is not None]
        self._loop, connection = self._connect(options, addresses, key_file)
        super().__init__(connection)
        self._loop.suspects = suspects.of_this_process
        self._waiter = self._new_waiter()
        self._is_stopping = False
        self._is_running = False

    def _connect(
        self, options: WorkerSettings, addresses: tuple[Address, ...], key: KeyFile | None
    ) -> tuple[WorkerLoop, Connection]:
        """Returns the worker's core, and the connection whose thread runs it."""
        network = NetworkClient()
        loop = new_loop(options, network, MetadataCache(addresses, network, random.Random().random))
        connection = Connection(loop, options.client_id, key=key)
        loop.wake = connection.wake
        return loop, connection

    def stop(self) -> None:
        """Stops taking jobs.

        `run` returns once the running jobs are done. After you call `stop`, `take` returns no jobs until `run` has
        returned.

        `stop` itself returns immediately. You can call it from any thread, a job handler or a signal handler, even
        before `run`.
        """
        self._is_stopping = True
        self._post(self._loop.end_all)

    # Calls of the core ---

    def _post(self, call: Callable[..., object], *arguments: Any) -> bool:
        def command(_now: float) -> None:
            call(*arguments)

        return self._connection.post(command)

    def _ask(self, demand: Demand) -> None:
        self._check_open()
        self._connection.start()
        if not self._post(self._loop.ask, demand):
            raise clone_error(self._loop.failure or self._connection.failure)
        if self._is_stopping:  # looked at afterwards, so that no `stop` comes between
            self._post(self._loop.end, demand)

    async def _call(self, begin: Callable[[OnDone], object], timeout: float | None) -> bool:
        """Has the client's thread begin something, and waits for its end; False if that has not come in time."""
        event, set_event = self._waiter.new_event()
        errors: list[ZBrokerError | None] = []

        def on_done(error: ZBrokerError | None) -> None:
            errors.append(error)
            set_event()

        if not self._post(begin, on_done):
            on_done(self._loop.failure or self._connection.failure)
        if not await self._waiter.wait(event, timeout):
            return False
        if errors[0] is not None:
            raise clone_error(errors[0])
        return True

    async def _take(self, timeout: float | None, max_jobs: int) -> list[Job]:
        check_timeout(timeout)
        require(isinstance(max_jobs, int) and max_jobs >= 1, f"max_jobs is 1 or more, not {max_jobs!r}")
        deadline = inf if timeout is None else monotonic() + timeout
        jobs, usable = await self._take_once(inf if timeout is None else timeout, max_jobs)
        while jobs and not usable and (left := deadline - monotonic()) > 0:
            jobs, usable = await self._take_once(left, max_jobs)
        return usable

    async def _take_once(self, timeout: float, max_jobs: int) -> tuple[list[Job], list[Job]]:
        """The jobs of one reply, and those of them that can be deserialized."""
        event, set_event = self._waiter.new_event()
        jobs: list[Job] = []
        errors: list[ZBrokerError | None] = []

        def on_end(error: ZBrokerError | None) -> None:
            errors.append(error)
            set_event()

        demand = Demand(max_jobs, jobs.extend, on_end, timeout)
        try:
            self._ask(demand)
            await self._waiter.wait(event, None)
            if errors[0] is not None:
                raise clone_error(errors[0])
            return jobs, list(filter(self._deserialize, jobs)) if self._deserializers else jobs
        except BaseException:
            self._post(self._loop.cancel, demand)
            raise

    def _deserialize(self, job: Job) -> bool:
        """Whether a job can be used. If not, it is rejected."""
        for field, decode in self._deserializers:
            try:
                if (data := getattr(job, field)) is not None:
                    if len(data) == 1 and field == "value":
                        check_encoding(data, self._encoding, self._loop.metadata.schema_of(job.topic), "deserializer")
                    setattr(job, field, decode(data))
            except Exception as error:
                text = f"the {field} cannot be deserialized: {error_text(error)}"
                if field == "value" and isinstance(self._encoding, str):
                    text = with_advice(text, [job.value], self._loop.metadata.schema_of(job.topic))
                log.warning("%r is rejected: %s", job, text)
                job.reject(text)
                return False
        return True

    async def _flush(self, timeout: float | None) -> None:
        check_timeout(timeout)
        self._check_open()
        if self._loop.may_have_to_flush() and not await self._call(self._loop.flush, timeout):
            raise wait_timed_out("outcomes were", timeout, self._loop.trouble())
        if (refusal := self._loop.take_refusals()) is not None:
            raise refusal

    async def _leave(self, timeout: float) -> None:
        """The part of `close` that waits for the coordinator."""
        check_timeout(timeout)
        if self._closed_reason is None:
            self._closed_reason = "the worker was closed"
            if self._connection.running:
                await self._call(partial(self._loop.leave, deadline=monotonic() + timeout), timeout)

    def _after_fork(self) -> None:
        super()._after_fork()
        self._loop.is_inherited = self._connection.started

    def _end_thread(self) -> None:
        self._unregister()
        self._connection.stop()

    # What every `run` does ---

    def _begin_run(self, handler: object, concurrency: int, prefetch: int) -> None:
        self._check_open()
        require(callable(handler), f"a handler is a function that takes a job, not {handler!r}")
        require(
            isinstance(concurrency, int) and 1 <= concurrency <= LEASES_MAX,
            f"concurrency is a whole number from 1 to {LEASES_MAX:,}, not {concurrency!r}",
        )
        require(
            isinstance(prefetch, int) and not isinstance(prefetch, bool) and 0 <= prefetch <= LEASES_MAX - concurrency,
            f"prefetch is a whole number from 0 to {LEASES_MAX - concurrency:,}, not {prefetch!r}: a worker has at "
            f"most {LEASES_MAX:,} jobs, and concurrency is {concurrency:,}",
        )
        try:
            inspect.signature(handler, follow_wrapped=False).bind(None)  # type: ignore[arg-type]
        except TypeError as error:  # it would fail at every job, until all are dead
            raise InvalidRequest(f"a handler takes one argument, the job; this one does not: {error}") from None
        except (ValueError, NameError):
            pass  # some built-in functions have no signature, and Python 3.14 evaluates the annotations here
        require(not self._is_running, "this worker runs already; for more jobs at a time, raise `concurrency`")

    def _hang_error(self, demand: Demand) -> WorkerFailed:
        """Returns the error of a run whose handlers all hang."""
        names = [repr(job) for job in list(demand.busy)]
        first, *others = names or ["a job"]  # its handler may have returned this very moment
        rest = f" and {len(others):,} more" if others else ""
        return WorkerFailed(f"all handlers hang: {first}{rest} did not end within {self._hang_time()}")

    def _hang_time(self) -> str:
        """Returns how long a handler that hangs has been running, as text."""
        return f"{HUNG_TIMEOUTS + 1} times job_timeout ({self._loop.settings.job_timeout:g} s)"

    async def _end_run(self) -> None:
        """Waits a moment for the last outcomes. If they take longer, `close` goes on trying, and says if it fails."""
        with contextlib.suppress(ClientClosed):
            await self._call(self._loop.flush, CLOSE_TIMEOUT)


def new_loop(options: WorkerSettings, network: NetworkClient, metadata: MetadataCache) -> WorkerLoop:
    """Returns a worker's core, with the real clock and a random id."""
    return WorkerLoop(options, network, metadata, random.Random().random, new_worker_id, monotonic)


def new_worker_id() -> str:
    """Returns `HOST:PID:RANDOM`.

    If a worker falls silent, the nodes put its id into the errors of its jobs. So the id tells people where it ran.
    """
    ending = f":{os.getpid()}:{secrets.token_hex(6)}"
    host = socket.gethostname().encode(errors="replace").decode()
    return host[: WORKER_ID_MAX - len(ending)] + ending


def parts_of(result: object) -> Iterator[object]:
    """Yields what a handler has returned, also from nested collections. Each part may be work that has only begun."""
    pending = deque([result])
    seen: set[int] = set()
    while pending:
        part = pending.popleft()
        if not isinstance(part, _COLLECTIONS):
            yield part
        elif id(part) not in seen:
            seen.add(id(part))
            pending.extend(part.values() if isinstance(part, dict) else part)


def check_has_run(job: Job, result: object) -> None:
    """Refuses a handler that has returned without doing its work, which would acknowledge every job unseen."""
    parts = list(parts_of(result))
    if any(map(is_pool_iterator, parts)):
        job.release()
        raise InvalidRequest("the handler returned the iterator of `imap`, so its work was not done; use `map_async`")
    coroutines = filter(inspect.iscoroutine, parts)
    unstarted = [one for one in coroutines if inspect.getcoroutinestate(one) == inspect.CORO_CREATED]
    is_generator = inspect.isgenerator(result) or inspect.isasyncgen(result)
    if not (unstarted or is_generator or inspect.isawaitable(result)):
        return
    job.release()
    for coroutine in unstarted:
        coroutine.close()
    kind = "coroutine" if unstarted else type(result).__name__
    advice = "a handler cannot use `yield`" if is_generator else "await it, in a handler of an AsyncQueueWorker"
    raise InvalidRequest(f"the handler returned {kind!r}, so its work was not done; {advice}")
