"""Publishes a message of Celery's to the topics of the work queues to which it is routed, or to a shared topic.

The *shared topics* carry what Celery sends to temporary queues, such as commands, replies, events and broadcast tasks.
A task's priority chooses among its queue's topics, and its `eta` becomes a delay in the cluster.
"""

from __future__ import annotations

import contextlib
import logging
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

from kombu.utils.json import dumps

from zbroker.celery.app_queues import bind_app_queues
from zbroker.celery.failures import NoRoute, Unavailable
from zbroker.celery.namespace import Namespace
from zbroker.celery.revocations import store_revocations
from zbroker.celery.shared_topics import KINDS, record_key
from zbroker.client.worker.job import job_headers
from zbroker.errors import UnknownTopic, ZBrokerError
from zbroker.shared.celery_layout import CONTROL

_LAST_DUE = datetime(2300, 1, 1, tzinfo=UTC)
"""Instead of an `eta` that means "never", such as the year 9999, which would be taken for microseconds."""

log = logging.getLogger("zbroker.celery")


def publish(channel: Any, namespace: Namespace, message: dict[str, Any], exchange: str, routing_key: str) -> None:
    """Sends a message. Returns once it is committed, unless it is an event or the answer to a command.

    Raises:
        NoRoute: the message is a task, and no queue is known to get it.
        Unavailable: the cluster has not acknowledged the message in time.
    """
    is_task = "task" in message["headers"]
    is_broadcast = is_task and bool(exchange) and bind_app_queues(channel, namespace, exchange)
    queues = _work_queues(channel, namespace, exchange, routing_key, is_task)
    if is_task and not (queues or is_broadcast):
        raise NoRoute(
            f"no durable queue that this process knows is bound to {routing_key!r} at exchange {exchange!r}; pass "
            "`queue=` too, or add the queue to task_queues. Only a `Broadcast` queue may be exclusive or auto_delete"
        )
    value = dumps(message).encode()
    try:
        for queue in queues:
            _send_job(namespace, queue, value, channel._get_message_priority(message), message["headers"].get("eta"))
        if is_broadcast or not (is_task or (queues and not exchange)):
            _send_shared(namespace, KINDS[channel.typeof(exchange).type], value, exchange, routing_key)
        if not is_task:
            store_revocations(channel, namespace, message, exchange)
    except Unavailable as error:
        if is_task and isinstance(error.__cause__, ZBrokerError) and error.__cause__.outcome_unknown:
            name, task_id = message["headers"]["task"], message["headers"].get("id")
            log.warning(
                "task %s[%s] may be stored although sending it failed; sent again, it may run twice", name, task_id
            )
        raise


def _work_queues(channel: Any, namespace: Namespace, exchange: str, routing_key: str, is_task: bool) -> list[str]:
    if exchange:
        return sorted(channel._lookup(exchange, routing_key))
    if namespace.process.mailboxes.get(routing_key) is not None:
        return []
    # Only the process that waits for a reply declares the reply's queue.
    return [routing_key] if is_task or routing_key in namespace.priorities else []


def _send_job(namespace: Namespace, queue: str, value: bytes, priority: int, eta: object) -> None:
    process, topics = namespace.process, namespace.topics(queue)
    headers = _delay_headers(eta)
    if priority and len(topics) == 1:  # only the workers may know the queue's highest priority
        process.make_queue(topics)
        for topic in process.existing_priorities(topics[0], priority):
            with contextlib.suppress(UnknownTopic):  # deleted since
                process.send(topic, value, lambda: None, headers=headers)
                return
    topic = topics[min(priority, len(topics) - 1)]
    process.send(topic, value, partial(process.make_queue, topics), headers=headers)


def _delay_headers(eta: object) -> list[tuple[str, bytes]]:
    """Returns the headers that keep a task in the cluster until its `eta`. The worker judges a malformed `eta`."""
    try:
        due = datetime.fromisoformat(str(eta)) if eta else None
    except ValueError:
        return []
    if due is not None and due.tzinfo is None:
        due = due.replace(tzinfo=UTC)  # as Celery's worker reads it
    if due is None or due.timestamp() <= time.time():
        return []
    return job_headers(not_before=min(due, _LAST_DUE))


def _send_shared(namespace: Namespace, kind: str, value: bytes, exchange: str, routing_key: str) -> None:
    process, topic, key = namespace.process, namespace.shared_topic(kind), record_key(exchange, routing_key)
    if kind == CONTROL or not exchange:
        process.send(topic, value, partial(process.make_shared_topic, topic), key=key)
    else:  # a worker's loop sends events and answers, and must not stall while the cluster is away
        process.send_hastily(topic, value, key)
