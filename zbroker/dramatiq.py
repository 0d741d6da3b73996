"""A broker for Dramatiq, with the extra `dramatiq`. See docs/guides/queues.md.

    dramatiq.set_broker(ZBroker("localhost:5550"))

Each of Dramatiq's queues is a topic and a work queue of one name.

Dramatiq logs an exception of its middleware and then acknowledges the message, also if that middleware had to send the
message's retry or the next step of its pipeline. So this broker calls those hooks itself, in `emit_after`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from zbroker.base.extras import missing_extra
from zbroker.base.forks import exit_if_forked
from zbroker.client.admin.admin import Admin
from zbroker.client.task_clients import TaskClients, make_queue, may_pass
from zbroker.client.worker.job import Job, error_text, job_headers
from zbroker.client.worker.worker import QueueWorker
from zbroker.errors import UnknownQueue, UnknownTopic, ZBrokerError

try:
    import dramatiq
    from dramatiq.middleware import Callbacks, GroupCallbacks, Interrupt, Pipelines, Retries
    from dramatiq.results import Results
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}: {missing_extra('zbroker.dramatiq', 'dramatiq')}", name=error.name) from None

if TYPE_CHECKING:
    from zbroker.shared.security.keys import KeyOption

__all__ = ["ZBroker"]

_FINISHING = (Callbacks, GroupCallbacks, Pipelines, Results, Retries)
"""Middleware whose hook after a message is a part of the message's work."""
_SEND_PAUSE = 1.0
"""Seconds between two tries to send a follow-up."""
_ETA_MAX = 86_400.0
"""The most seconds for which a message with an `eta` is put off at a time."""
_SUSPECT_PAUSE = 0.5
"""Seconds that a message that may crash the process waits, so that the other queues can give such messages back."""

log = logging.getLogger(__name__)


class _FollowUps(threading.local):
    """What a thread knows while it runs the hooks after a message. `error`: why a message could not be sent."""

    are_running = False
    error: BaseException | None = None


class ZBroker(dramatiq.Broker):
    """A Dramatiq broker that stores messages in zbroker. It is safe to create and use it before a fork.

    All queues of a process share one connection, although Dramatiq starts a thread for each queue. Delayed messages
    wait in the cluster, not in a worker's memory.

    Args:
        servers: `"host:port"` of one or more nodes, as for `Producer`.
        key: the path of a key file, as for `Producer`.
        namespace: the prefix of topic and queue names. Dramatiq's queue `default` becomes the topic and the queue
            `NAMESPACE.default`, which are created on first use.
        settings: the settings of the work queues, such as `{"lease": "10s"}`. The setting `attempts` limits how often a
            message is tried if its worker crashes, or if work after the actor fails, such as storing the result (see
            `emit_after`). To limit the retries after an exception in an actor, use Dramatiq's `max_retries`.
        delivery_timeout: seconds to wait for the acknowledgement of a sent message.
        wait_for_cluster: workers wait for the cluster at the start, as in `QueueWorker`. Sending is not affected.
        middleware: a list of middleware, as for any Dramatiq broker.
    """

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *,
        namespace: str = "dramatiq",
        settings: Mapping[str, Any] | None = None,
        delivery_timeout: float = 30.0,
        wait_for_cluster: bool = False,
        key: KeyOption = None,
        middleware: list[dramatiq.Middleware] | None = None,
    ) -> None:
        self._servers = servers if servers is None or isinstance(servers, str) else list(servers)
        self._namespace, self._settings, self._key = namespace, dict(settings or {}), key
        self._delivery_timeout = delivery_timeout
        self._wait_for_cluster = wait_for_cluster
        self._clients_by_pid: dict[int, TaskClients] = {}
        self._follow_ups = _FollowUps()
        self._is_shutting_down = False
        self._known_topics: set[str] = set()
        self._clients()  # refuses wrong arguments now
        super().__init__(middleware)

    def declare_queue(self, queue_name: str) -> None:
        """Declares a queue locally. The method does not use the network, because actors call it at import time."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = self._name(queue_name)
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: dramatiq.Message[Any], *, delay: int | None = None) -> dramatiq.Message[Any]:
        """Sends a message, and returns it once it is committed. `delay` is in milliseconds."""
        try:
            self.emit_before("enqueue", message, delay)
            self._send_patiently(message, delay)
        except (Exception, Interrupt) as error:
            self._follow_ups.error = error
            raise
        self.emit_after("enqueue", message, delay)
        return message

    def _send_patiently(self, message: dramatiq.Message[Any], delay: int | None) -> None:
        """Sends a message. A follow-up waits for the cluster, since the work before it would have to be repeated."""
        while True:
            try:
                self._send(message, delay)
                return
            except dramatiq.ConnectionFailed as error:
                if not self._follow_ups.are_running or self._is_shutting_down:
                    raise
                log.warning("a message for %s cannot be sent yet (%s); trying on", message.actor_name, error)
            time.sleep(_SEND_PAUSE)

    def _send(self, message: dramatiq.Message[Any], delay: int | None) -> None:
        topic = self._name(message.queue_name)
        headers = job_headers(delay=delay / 1000) if delay and delay > 0 else ()
        try:
            if topic not in self._known_topics:
                self._make(topic)
                self._known_topics.add(topic)
            with _connection_errors():
                self._clients().producer.send(topic, message.encode(), headers=headers).result()
        except Exception:
            self._known_topics.discard(topic)
            raise

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Calls the middleware's hooks before an event."""
        if signal in ("worker_boot", "worker_shutdown"):
            self._is_shutting_down = signal == "worker_shutdown"
        super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Calls the middleware's hooks after an event.

        A message is retried if its follow-up work fails, such as storing the result or sending a pipeline's next
        message.
        """
        if signal not in ("process_message", "skip_message") or not isinstance(message := args[0], _Held):
            super().emit_after(signal, *args, **kwargs)
            return
        exit_if_forked(message.pid, kwargs.get("exception"))
        follow_ups = self._follow_ups
        follow_ups.error = None
        try:
            follow_ups.are_running = True
            for middleware in reversed(self.middleware):
                try:
                    getattr(middleware, f"after_{signal}")(self, *args, **kwargs)
                except (Exception, Interrupt) as error:  # the time limit also ends a wait for the cluster
                    self.logger.critical("Unexpected failure in after_%s of %r.", signal, middleware, exc_info=True)
                    if error is follow_ups.error or isinstance(middleware, _FINISHING):
                        message.unfinished = f"{type(middleware).__name__} failed after it: {error_text(error)}"
        finally:
            follow_ups.are_running = False

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30000) -> dramatiq.Consumer:
        """Returns a consumer that holds at most `prefetch` messages, and waits `timeout` ms for the next message."""
        topic = self._name(queue_name)
        waits = self._wait_for_cluster
        if not waits:
            self._make(topic)
        worker = self._clients().workers.worker(
            self._servers, topic, queue=topic, settings=self._settings, wait_for_cluster=waits, key=self._key
        )
        return _Consumer(worker, queue_name, prefetch, timeout / 1000, partial(self._make, topic))

    def flush(self, queue_name: str) -> None:
        """Drops the queue's waiting, delayed and dead messages."""
        name = self._name(queue_name)
        with self._admin() as admin, contextlib.suppress(UnknownTopic, UnknownQueue):
            # Jobs whose records are deleted count as lost, so they are dropped first.
            with contextlib.suppress(UnknownQueue):
                admin.purge_queue(name)
                admin.discard(name)
            for partition, end in admin.offsets(name).items():
                admin.delete_records(name, partition, end)
            admin.describe_queue(name)  # makes the coordinator ask the leaders, and drop what it has read ahead
            while jobs := admin.jobs(name, "delayed"):
                admin.discard(name, [(job.topic, job.partition, job.offset) for job in jobs])
            admin.discard(name)

    def flush_all(self) -> None:
        """Flushes every declared queue."""
        for queue_name in list(self.queues):
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Waits until the queue has no waiting or delayed messages, and no worker holds any of its messages.

        Raises `QueueJoinTimeout` after `timeout` ms.
        """
        name, start = self._name(queue_name), time.monotonic()
        self._make(name)
        with self._admin() as admin:
            admin.declare_queue(name, name, **self._settings)
            empty_looks = 0
            while True:  # one look could miss a message that is being retried, between its old job and its new one
                queue = admin.describe_queue(name)
                empty_looks = (
                    0 if queue.waiting or queue.delayed or queue.leased or queue.incomplete else empty_looks + 1
                )
                if empty_looks == 2:
                    return
                if not empty_looks and timeout is not None and time.monotonic() - start >= timeout / 1000:
                    raise dramatiq.QueueJoinTimeout(queue_name)  # type: ignore[no-untyped-call]
                time.sleep(0.02)

    def close(self) -> None:
        """Closes this process's producer."""
        if clients := self._clients_by_pid.pop(os.getpid(), None):
            clients.producer.close()

    def _name(self, queue_name: str) -> str:
        return f"{self._namespace}.{queue_name}"

    def _clients(self) -> TaskClients:
        pid = os.getpid()
        if clients := self._clients_by_pid.get(pid):
            return clients
        made = TaskClients(self._servers, self._delivery_timeout, self._key)
        return self._clients_by_pid.setdefault(pid, made)

    @contextlib.contextmanager
    def _admin(self) -> Iterator[Admin]:
        with _connection_errors(), self._clients().admin() as admin:
            yield admin

    def _make(self, name: str) -> None:
        with self._admin() as admin:
            make_queue(admin, name, [name], self._settings)


@contextlib.contextmanager
def _connection_errors() -> Iterator[None]:
    """Raises Dramatiq's `ConnectionFailed` for every error that may pass by itself."""
    try:
        yield
    except ZBrokerError as error:
        if not may_pass(error):
            raise
        raise dramatiq.ConnectionFailed(error) from error  # type: ignore[no-untyped-call]


class _Held(dramatiq.MessageProxy):
    """A message with its job. After a pause, Dramatiq settles it through another consumer than the one that took it."""

    def __init__(self, job: Job, consumer: _Consumer) -> None:
        message: dramatiq.Message[Any] = dramatiq.Message.decode(job.value)
        # Dramatiq's threads would fail on these, or on another queue's name, without ever settling the job.
        if not isinstance(message.options, dict) or not isinstance(message.actor_name, str):
            raise ValueError("expected a map as `options`, and text as `actor_name`")
        if message.queue_name != consumer.queue_name:
            message = message.copy(queue_name=consumer.queue_name)
        super().__init__(message)
        self.job, self.consumer = job, consumer
        self.pid = os.getpid()
        self.unfinished = ""
        """Why the message has to run again, although its actor has returned or its retry was due."""

    def take_delay(self) -> float:
        """Returns the seconds until the `eta` that another broker has given the message, and removes that option."""
        eta = self.options.pop("eta", None)
        if not isinstance(eta, int | float):
            return 0.0
        return min(eta / 1000 - time.time(), _ETA_MAX)

    @property
    def error(self) -> object:
        """Why it has failed."""
        return "Dramatiq's middleware failed it" if self._exception is None else self._exception


class _Consumer(dramatiq.Consumer):
    def __init__(
        self, worker: QueueWorker, queue_name: str, prefetch: int, timeout: float, make_topic: Callable[[], None]
    ) -> None:
        self.queue_name = queue_name
        self._make_topic = make_topic
        self._worker, self._prefetch, self._timeout = worker, prefetch, timeout
        self._taken: deque[Job] = deque()
        self._out: set[int] = set()
        """The `id` of each message that Dramatiq has got and not settled."""
        self._room = threading.Condition()
        self._closing = False
        self._has_made_topic = False

    def __next__(self) -> _Held | None:
        if not self._taken:
            with self._room:
                free = self._room.wait_for(lambda: self._prefetch - len(self._out), self._timeout)
            if free:
                self._take(free)
        if not self._taken:
            return None
        job = self._taken.popleft()
        try:
            message = _Held(job, self)
            delay = message.take_delay()
        except (dramatiq.DecodeError, ValueError, OverflowError) as error:
            reason = f"it is not a Dramatiq message: {error.__cause__ or error}"
            log.error("%r is rejected: %.300r", job, reason)
            job.reject(reason)
            return None
        if delay > 0:  # Dramatiq would keep it in memory, in the place of a message that can run
            job.release(delay)
            return None
        if job._is_suspect:
            time.sleep(_SUSPECT_PAUSE)
        self._out.add(id(message))
        return message

    def _take(self, count: int) -> None:
        try:
            with _connection_errors():
                self._taken.extend(self._worker.take(self._timeout, count))
        except UnknownTopic:  # a worker that waited for the cluster could not make it before
            if self._has_made_topic:
                raise
            self._make_topic()
            self._has_made_topic = True

    def ack(self, message: Any) -> None:
        if message.unfinished:
            message.job.retry(error=message.unfinished)
        else:
            message.job.ack()
        message.consumer.forget(message)

    def nack(self, message: Any) -> None:
        message.job.reject(message.error)
        message.consumer.forget(message)

    def requeue(self, messages: Iterable[Any]) -> None:
        for message in messages:
            message.job.release()
            message.consumer.forget(message)

    def forget(self, message: _Held) -> None:
        """Makes room for another message."""
        with self._room:
            self._out.discard(id(message))
            self._room.notify()
        if self._closing:
            self.close()

    def close(self) -> None:
        """The worker stays, and keeps its leases, until Dramatiq has settled what it has."""
        with self._room:
            self._closing = True
            while self._taken:
                self._taken.popleft().release()
        if not self._out:
            self._worker.close()
