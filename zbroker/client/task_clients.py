"""Gives the adapters for Celery and Dramatiq their clients, and creates the topics and queues for their tasks.

Both libraries store a task as a record in a topic, which a queue of zbroker hands to workers. A queue is created on
first use. That needs the right to manage, so it is tried only if something is missing, and a refusal says which
commands an administrator can run instead. `may_pass` tells the adapters which errors are temporary. This module imports
neither library.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from zbroker.base.text import command_line
from zbroker.client.admin import operations, queue_operations
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.producer.producer import Producer
from zbroker.client.worker.shared_connection import SharedConnection
from zbroker.errors import (
    DeliveryTimeout,
    Forbidden,
    NotReady,
    ServersUnreachable,
    UnknownQueue,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.shared.security.keys import KeyOption

TASK_RETENTION = "7d"
"""For how long finished tasks stay in their topic. The queue keeps unfinished and dead tasks beyond that."""


class TaskClients:
    """The clients of one process: workers and locks are of no use after a fork. Each connects on first use."""

    def __init__(self, servers: str | list[str] | None, timeout: float, key: KeyOption) -> None:
        self.producer = Producer(servers, linger_ms=0, delivery_timeout=timeout, key=key)
        self.workers = SharedConnection()
        self._open_admin = partial(Admin, servers, timeout, key=key)
        self._lock = threading.Lock()
        self._admin: Admin | None = None
        self._admin_users = 0

    @contextlib.contextmanager
    def admin(self) -> Iterator[Admin]:
        """Lends the `Admin` that all threads share, and closes it after the last of them."""
        with self._lock:
            admin = self._admin = self._admin or self._open_admin()
            self._admin_users += 1
        try:
            yield admin
        finally:
            with self._lock:
                self._admin_users -= 1
                if not self._admin_users:
                    self._admin = None
                    admin.close()


def make_queue(
    admin: Admin,
    name: str,
    topics: Sequence[str],
    settings: Mapping[str, Any],
    defaults: Mapping[str, Any] | None = None,
) -> None:
    """Makes topics and queue unless they are there. Once the topics are, a sender needs only the right to write.

    `defaults` are further settings for a queue that does not exist yet.
    """
    with contextlib.suppress(UnknownTopic):
        for topic in topics:
            check_topic(admin, topic)
        if not _is_half_made(admin, name, topics):
            return
    with advising_to_prepare(name, topics, {**(defaults or {}), **settings}):
        admin.create_topics(topics, exist_ok=True, retention=TASK_RETENTION)
        if defaults and _lacks_queue(admin, name):
            settings = {**defaults, **settings}
        admin.declare_queue(name, *topics, **settings)


def _is_half_made(admin: Admin, name: str, topics: Sequence[str]) -> bool:
    """Returns whether a queue is known to lack one of its topics, whose retention would then delete waiting tasks."""
    request = messages.Metadata(topics=[], include_queues=True)
    reply = run_operation(admin, partial(operations.ask, request, messages.MetadataReply))
    held = {topic for queue in reply.queues if queue.name == name for topic in queue.topics}
    # Another user may only lack the right to see the queue, and the nodes would report its attempt to declare it.
    return (reply.is_admin or not reply.user) and not held.issuperset(topics)


def check_topic(admin: Admin, topic: str) -> None:
    """Raises `UnknownTopic` unless a topic exists. Unlike `describe_topic`, it asks nothing that a writer may not."""
    run_operation(admin, partial(operations.find_topic, topic, "write"))


def find_topics(admin: Admin, names: list[str]) -> set[str]:
    """Returns those of some topics that exist, and on which the user has a right."""
    topics = run_operation(admin, partial(operations.metadata, names)).topics
    if any(topic.error == NotReady.code for topic in topics):
        raise NotReady("no node with current metadata has answered; try again in a moment")
    return {topic.name for topic in topics if topic.error is None and topic.name in names}


def revoke_tasks(admin: Admin, namespace: str, tasks: list[bytes]) -> None:
    """Returns once all queues of a namespace of Celery have committed the revocations."""
    run_operation(admin, partial(queue_operations.revoke_tasks, namespace, tasks))


@contextlib.contextmanager
def advising_to_prepare(name: str, topics: Sequence[str], settings: Mapping[str, Any]) -> Iterator[None]:
    """Adds to a `Forbidden` how an administrator makes a queue, so that no program needs the right to manage."""
    try:
        yield
    except Forbidden as error:
        commands = [
            *(command_line("topic create", one, set=f"retention={TASK_RETENTION}") for one in topics),
            command_line("queue declare", name, *topics, set=[f"{key}={value}" for key, value in settings.items()]),
        ]
        steps = " and ".join(f"`{command}`" for command in commands)
        raise Forbidden(f"the queue {name!r} is not set up; run {steps}. Otherwise: {error}", **error.details) from None


def _lacks_queue(admin: Admin, name: str) -> bool:
    # Not `describe_queue`, for which a node waits a second in case it has yet to hear of the queue.
    return all(queue.name != name for queue in run_operation(admin, queue_operations.declared))


def may_pass(error: ZBrokerError) -> bool:
    """Returns whether an error may pass by itself."""
    if isinstance(error, UnknownTopic | UnknownQueue):
        return False  # these count as retriable only because a node's metadata may be behind
    return error.retriable or isinstance(error, ServersUnreachable | DeliveryTimeout)
