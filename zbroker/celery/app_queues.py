"""Finds out which queues are bound to an exchange, from the `task_queues` of this process's Celery apps.

In AMQP's model, which Celery uses, a task is sent to an *exchange*, and *bindings* route it to queues. RabbitMQ stores
the bindings that workers declare. zbroker does not, so each sending process has to know them itself. But Celery
declares too few there: only the queue that a call names, no `Broadcast` queue (of which each worker gets a copy), and
none for a retry in a pool's child. Without this module, a task that is routed by an undeclared binding would miss its
queue.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from celery._state import _get_active_apps

from zbroker.celery.namespace import Namespace
from zbroker.celery.options import read_options


def bind_app_queues(channel: Any, namespace: Namespace, exchange: str) -> bool:
    """Binds the apps' durable queues to an exchange, and returns whether a `Broadcast` queue uses it. Sends nothing."""
    if exchange in namespace.has_broadcasts:
        return namespace.has_broadcasts[exchange]
    has_broadcasts = False
    for queue in _queues_of_apps(namespace):
        for source, routing_key in _bindings_of(queue, exchange):
            source(channel).declare()
            if queue.exclusive or queue.auto_delete:
                has_broadcasts |= source.type == "fanout"
            else:
                arguments = queue.queue_arguments or {}
                namespace.add_queue(queue.name, queue.max_priority or arguments.get("x-max-priority"))
                channel.queue_bind(queue.name, exchange, routing_key)
    namespace.has_broadcasts[exchange] = has_broadcasts
    return has_broadcasts


def _queues_of_apps(namespace: Namespace) -> Iterator[Any]:
    for app in [app for app in list(_get_active_apps()) if app.configured]:
        connection = app.connection_for_write()
        if "zbroker" in str(connection.transport_cls) and read_options(connection) == namespace.options:
            yield from list(app.amqp.queues.values())


def _bindings_of(queue: Any, exchange: str) -> list[tuple[Any, str]]:
    """Returns a queue's bindings to one exchange, each as Kombu's `Exchange` and a routing key."""
    bindings = [(one.exchange, one.routing_key or "") for one in (queue, *queue.bindings)]
    return [(source, key) for source, key in bindings if source is not None and source.name == exchange]
