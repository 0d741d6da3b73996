"""Sends a message where it belongs: to work queues, or to a shared topic."""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

from celery._state import _get_active_apps
from kombu.utils.json import dumps

from zbroker.celery.failures import NoRoute, Unavailable
from zbroker.celery.namespace import Namespace
from zbroker.celery.shared_topics import CONTROL, KINDS, record_key
from zbroker.client.worker.job import job_headers
from zbroker.errors import ZBrokerError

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
    kind = _exchange_type(namespace, exchange)
    queues = _work_queues(channel, namespace, exchange, routing_key, is_task)
    value = dumps(message).encode()
    try:
        for queue in queues:
            _send_job(namespace, queue, value, channel._get_message_priority(message), message["headers"].get("eta"))
        if queues and (not exchange or (is_task and kind != "fanout")):
            return
        if is_task and exchange and kind != "fanout":
            raise NoRoute(
                f"no durable queue that this process has declared is bound to {routing_key!r} at exchange "
                f"{exchange!r}; pass `queue=` too, or give the task's route a `queue`"
            )
        _send_shared(namespace, KINDS[kind], value, exchange, routing_key)
    except Unavailable as error:
        if is_task and isinstance(error.__cause__, ZBrokerError) and error.__cause__.outcome_unknown:
            # Celery itself sends the next task of a chain again, and so may the caller.
            name, task_id = message["headers"]["task"], message["headers"].get("id")
            log.warning(
                "task %s[%s] may be stored although sending it failed; sent again, it may run twice", name, task_id
            )
        raise


def _exchange_type(namespace: Namespace, exchange: str) -> str:
    if not exchange:
        return "direct"
    if declared := namespace.state.exchanges.get(exchange):
        return str(declared["type"])
    # Celery does not declare a `Broadcast` queue when it sends to it.
    for app in list(_get_active_apps()):
        queues = app.amqp.queues.values() if app.configured else ()
        for queue in queues:
            if queue.exchange is not None and queue.exchange.name == exchange:
                return str(queue.exchange.type)
    return "direct"


def _work_queues(channel: Any, namespace: Namespace, exchange: str, routing_key: str, is_task: bool) -> list[str]:
    if exchange:
        return sorted(channel._lookup(exchange, routing_key))
    if namespace.process.mailboxes.get(routing_key) is not None:
        return []
    # Only the process that waits for a reply declares the reply's queue.
    return [routing_key] if is_task or routing_key in namespace.priorities else []


def _send_job(namespace: Namespace, queue: str, value: bytes, priority: int, eta: object) -> None:
    process, topics = namespace.process, namespace.topics(queue)
    topic = topics[min(priority, len(topics) - 1)]
    process.send(topic, value, partial(process.make_queue, topics), headers=_delay_headers(eta))


def _delay_headers(eta: object) -> list[tuple[str, bytes]]:
    """Returns the headers that keep a task in the cluster until its `eta`. The worker judges any unclear `eta`."""
    try:
        due = datetime.fromisoformat(str(eta)) if eta else None
    except ValueError:
        return []
    if due is None or due.tzinfo is None or due.timestamp() <= time.time():
        return []
    return job_headers(not_before=min(due, _LAST_DUE))


def _send_shared(namespace: Namespace, kind: str, value: bytes, exchange: str, routing_key: str) -> None:
    process, topic, key = namespace.process, namespace.shared_topic(kind), record_key(exchange, routing_key)
    if kind == CONTROL or not exchange:
        process.send(topic, value, partial(process.make_shared_topic, topic), key=key)
    else:  # a worker's loop sends events and answers, and must not stall while the cluster is away
        process.send_hastily(topic, value, key)
