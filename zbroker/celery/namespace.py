"""Keeps what all of a program's Celery connections to one namespace share: clients, declarations and topic names.

A *namespace* is the path of the broker's URL, and the prefix of its topics' names. Celery opens a dozen connections in
a process, and forks. So the `Namespace` has the declarations, which a child inherits, and each process has one
`Process` with its own clients. That creates topics and queues on first use, and sends the records.

Durable queues are *work queues* of zbroker, with a topic for each priority. Temporary queues are *mailboxes* in memory,
whose messages travel on three *shared topics*. How long a send waits depends on its sender:

- Ordinary code waits for the commit for up to `delivery_timeout`.
- A running task waits through any outage, since Celery would otherwise give up the rest of its chain or its retry.
- Events and answers to commands are sent *hastily*: without waiting, and they are dropped if that fails.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial, wraps
from math import inf
from time import monotonic
from typing import Any, ParamSpec

from celery import current_app
from kombu.transport import virtual

from zbroker.celery.failures import Unavailable, connection_errors
from zbroker.celery.mailboxes import Binding, Mailbox, Mailboxes
from zbroker.celery.options import Options
from zbroker.celery.shared_topics import Reader, make_shared_topic
from zbroker.client.admin.admin import Admin
from zbroker.client.producer.producer import Producer
from zbroker.client.task_clients import TaskClients, advising_to_prepare, find_topics, make_queue, revoke_tasks
from zbroker.client.worker.worker import QueueWorker
from zbroker.errors import TopicChanged, UnknownOperation, UnknownQueue, UnknownTopic, UnsupportedVersion, ZBrokerError
from zbroker.shared.celery_layout import PRIORITY_MAX, shared_topic, task_digest, task_topics

_NEW_QUEUE = {"attempts": 20}
"""A killed worker uses an attempt of each task that it had prefetched, and so does a requeue."""
_FLUSH_SECONDS = 3.0
_PRIORITIES_SECONDS = 10.0
_TASK_TIMEOUT_S = 86_400.0
"""How long one attempt of a running task waits for the cluster. Nodes recognise a repeated record for longer."""
_ESCAPED = re.compile(r"[^A-Za-z0-9._-]|\.(?=p[1-9]\Z)")
"""What a topic's name cannot have, and the dot that would give a queue the topic of another queue's priority."""

_P = ParamSpec("_P")

log = logging.getLogger("zbroker.celery")


class Namespace:
    """One namespace's names and declarations. A forked child keeps these, since Kombu does not repeat them there."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.state = virtual.BrokerState()
        """The exchanges, and the bindings of durable queues."""
        self.priorities: dict[str, int] = {}
        """The durable queues that were declared, each with its highest priority."""
        self.has_broadcasts: dict[str, bool] = {}
        """The exchanges to which the apps' queues were bound, and whether one of these is a `Broadcast` queue."""
        self._processes = {os.getpid(): Process(options)}  # refuses wrong options now

    @property
    def process(self) -> Process:
        """The clients and mailboxes of the calling process."""
        pid = os.getpid()
        return self._processes.get(pid) or self._processes.setdefault(pid, Process(self.options))

    def add_queue(self, queue: str, priority_max: int | None) -> None:
        """Notes a durable queue. Its highest priority never falls."""
        self.priorities[queue] = max(min(PRIORITY_MAX, int(priority_max or 0)), self.priorities.get(queue, 0))

    def queue_name(self, queue: str) -> str:
        """Returns the name of the work queue for one of Celery's queues."""
        escaped = _ESCAPED.sub(lambda match: f"_{ord(match[0]):x}_", queue)
        return f"{self.options.namespace}.{escaped}"

    def topics(self, queue: str) -> list[str]:
        """Returns the topics of one of Celery's queues, by priority from 0 on."""
        return task_topics(self.queue_name(queue), self.priorities.get(queue, 0))

    def shared_topic(self, kind: str) -> str:
        """Returns the name of a shared topic."""
        return shared_topic(self.options.namespace, kind)


_namespaces: dict[Options, Namespace] = {}


def namespace_of(options: Options) -> Namespace:
    """Returns the program's namespace with these options."""
    return _namespaces.get(options) or _namespaces.setdefault(options, Namespace(options))


def flush_all() -> None:
    """Waits briefly for the messages that nobody has waited for. A pool's child ends without Python's exit hooks."""
    for namespace in list(_namespaces.values()):
        namespace.process.flush()


def is_in_task() -> bool:
    """Returns whether the calling thread runs a task for a worker, or sends what follows that task.

    Such a send outlasts an outage. If it failed, Celery would give up the rest of a chain, a callback or a retry.
    """
    task = current_app.current_worker_task
    return task is not None and not task.request.is_eager


def _outlasting_outages(step: Callable[_P, None]) -> Callable[_P, None]:
    """Has a running task repeat a step that has waited for the cluster in vain, as no client's timeout is endless."""

    @wraps(step)
    def repeat(*args: _P.args, **options: _P.kwargs) -> None:
        while True:
            began = monotonic()
            try:
                return step(*args, **options)
            except Unavailable as error:
                # A record times out with its batch, which may be a little older. Other errors come sooner.
                if not is_in_task() or monotonic() - began < _TASK_TIMEOUT_S / 2:
                    raise
                log.warning("a task goes on waiting for the cluster: %s", error)

    return repeat


class _EventProducer(Producer):
    """Sends events and the answers to commands, whose loss in a restore needs no warning."""

    _warns_of_restores = False


class Process:
    """The clients and mailboxes of one process. Thread-safe."""

    def __init__(self, options: Options) -> None:
        self.mailboxes = Mailboxes()
        self._options = options
        self._usual_clients = TaskClients(options.servers, options.delivery_timeout, options.key)
        self._task_clients = TaskClients(options.servers, max(options.delivery_timeout, _TASK_TIMEOUT_S), options.key)
        # With a buffer of its own, so that the events of an outage do not take the room of tasks.
        self._hasty_producer = _EventProducer(
            options.servers, delivery_timeout=options.delivery_timeout, block_on_full=False, key=options.key
        )
        self._failing: set[str] = set()
        """Shared topics whose last record was dropped, which has been logged."""
        self._made: set[str] = set()
        """Topics that are thought to exist."""
        self._priorities: dict[str, tuple[float, set[str]]] = {}
        """By queue: until when the cluster's answer counts, and the topics of the priorities that it has named."""
        self._is_warned_of_level = False
        self._readers: dict[str, Reader] = {}
        self._readers_lock = threading.Lock()

    @property
    def _clients(self) -> TaskClients:
        return self._task_clients if is_in_task() else self._usual_clients

    @contextlib.contextmanager
    def admin(self) -> Iterator[Admin]:
        """Lends an `Admin`, whose errors become those for Celery."""
        with connection_errors(), self._clients.admin() as admin:
            yield admin

    # Work queues ---

    @_outlasting_outages
    def make_queue(self, topics: list[str]) -> None:
        """Makes a work queue with its topics, unless they are known to exist. The first topic has the queue's name."""
        if not self._made.issuperset(topics):
            with self.admin() as admin:
                make_queue(admin, topics[0], topics, dict(self._options.settings), _NEW_QUEUE)
            self._made.update(topics)

    def existing_priorities(self, queue_name: str, priority: int) -> list[str]:
        """Returns the topics that the cluster has for a queue's priorities from `priority` down to 1."""
        if monotonic() >= self._priorities.get(queue_name, (-inf, ()))[0]:
            self._ask_priorities(queue_name)
        _, existing = self._priorities[queue_name]
        return [topic for topic in task_topics(queue_name, priority)[:0:-1] if topic in existing]

    @_outlasting_outages
    def _ask_priorities(self, queue_name: str) -> None:
        with self.admin() as admin:
            existing = find_topics(admin, task_topics(queue_name)[1:])
        self._priorities[queue_name] = monotonic() + _PRIORITIES_SECONDS, existing

    def open_worker(self, topics: list[str]) -> QueueWorker[bytes]:
        """Returns a worker for a queue, which is made if necessary. `topics` are as for `make_queue`."""
        name, settings = topics[0], dict(self._options.settings)
        self._made.difference_update(topics)
        with self.admin() as admin:
            self.make_queue(topics)
            try:
                existing = admin.describe_queue(name).topics
            except UnknownQueue:
                with advising_to_prepare(name, topics, _NEW_QUEUE | settings):
                    existing = admin.declare_queue(name, *topics, **_NEW_QUEUE | settings).topics
        # Also priorities that only a sender has declared, or their tasks would wait for ever.
        urgent_first = [topic for topic in task_topics(name)[::-1] if topic in {*topics, *existing}]
        return self._usual_clients.workers.worker(
            self._options.servers, *urgent_first, queue=name, settings=settings, wait_for_cluster=True,
            key=self._options.key, client_id=f"celery-{socket.gethostname()}-{os.getpid()}",
        )  # fmt: skip

    @_outlasting_outages
    def revoke(self, task_ids: list[str]) -> None:
        """Has all queues of the namespace store revocations. Only warns if the cluster is too old for that."""
        try:
            with self.admin() as admin:
                revoke_tasks(admin, self._options.namespace, [task_digest(task_id) for task_id in task_ids])
        except (UnknownOperation, UnsupportedVersion):
            if not self._is_warned_of_level:
                self._is_warned_of_level = True
                log.warning(
                    "this cluster cannot store revocations, so a revoked task runs once the workers have forgotten "
                    "it; upgrade all nodes, and run `zbroker cluster finish-upgrade`"
                )

    # Sending ---

    @_outlasting_outages
    def send(self, topic: str, value: bytes, make: Callable[[], None], **fields: Any) -> None:
        """Sends a record, and waits until it is committed. `make` makes the topic unless it is known to exist."""
        make()
        with connection_errors():
            try:
                self._clients.producer.send(topic, value, **fields).result()
            except (UnknownTopic, TopicChanged):
                # Even if the record was stored, it was deleted with its topic. So it cannot be doubled.
                self._made.discard(topic)
                make()
                self._clients.producer.send(topic, value, **fields).result()

    def send_hastily(self, topic: str, value: bytes, key: bytes) -> None:
        """Sends a record to a shared topic without waiting. Raises nothing, since Celery would pile up the events."""
        try:
            if topic not in self._made:
                self._made.add(topic)  # also if this fails, so that an outage stalls the caller only once
                self._remake_shared_topic(topic, self._usual_clients)
            self._hasty_producer.send(topic, value, key=key, on_delivery=partial(self._on_delivery, topic))
        except ZBrokerError as error:
            self._on_delivery(topic, None, error)

    def _on_delivery(self, topic: str, _metadata: object, error: ZBrokerError | None) -> None:
        if error is None:
            self._failing.discard(topic)
            return
        if isinstance(error, UnknownTopic):
            self._made.discard(topic)
        if topic not in self._failing:
            self._failing.add(topic)
            log.warning("messages for %s are dropped: %s", topic, error)

    def flush(self) -> None:
        """Waits briefly for the records of `send_hastily`."""
        with contextlib.suppress(ZBrokerError):
            self._hasty_producer.flush(_FLUSH_SECONDS)

    # Shared topics ---

    @_outlasting_outages
    def make_shared_topic(self, topic: str) -> None:
        """Makes a shared topic, unless it is known to exist."""
        if topic not in self._made:
            with connection_errors():
                self._remake_shared_topic(topic, self._clients)

    def _remake_shared_topic(self, topic: str, clients: TaskClients) -> None:
        with clients.admin() as admin:
            make_shared_topic(admin, topic)
        self._made.add(topic)

    def bind(self, mailbox: Mailbox, binding: Binding) -> None:
        """Gives a mailbox the matching messages that are sent from now on."""
        topic = binding.topic
        with self._readers_lock:
            if topic in self._readers:
                self.mailboxes.bind(mailbox, binding)
                return
        with self.admin() as admin:  # without the lock, or threads would wait out an outage one after the other
            make_shared_topic(admin, topic)
            offset = admin.offsets(topic)[0]
        with self._readers_lock:
            self.mailboxes.bind(mailbox, binding)
            if topic not in self._readers:
                remake = partial(self._remake_shared_topic, topic, self._usual_clients)
                self._readers[topic] = Reader(self._options, topic, offset, self.mailboxes.sort, remake)

    def unbind(self, mailbox: Mailbox, binding: Binding) -> None:
        """Takes a binding from a mailbox."""
        self.mailboxes.unbind(mailbox, binding)
        self._stop_idle_readers()

    def delete(self, mailbox: Mailbox) -> None:
        """Deletes a mailbox."""
        self.mailboxes.delete(mailbox)
        self._stop_idle_readers()

    def _stop_idle_readers(self) -> None:
        """Stops reading what no mailbox wants. A worker reads replies at its start, and not all results ever after."""
        with self._readers_lock:
            for topic in sorted(self._readers.keys() - self.mailboxes.topics()):
                self._readers.pop(topic).stop()
