"""Refuses the Celery features and versions that this transport does not support, and names the alternative.

They would otherwise be ignored silently, or fail obscurely later. So each is checked as early as possible: when the
transport is loaded, when a worker starts, or when an exchange or a queue is declared.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from typing import Any

import celery
import kombu
from celery.exceptions import ImproperlyConfigured

from zbroker.base.extras import install_command

_OLDEST = (5, 7)
_PRIVATE_PARTS = (
    "celery._state:_get_active_apps",
    "celery.worker.consumer.mingle:Mingle.compatible_transports.add",
    "celery.worker.state:requests",
    "celery.worker.state:revoked.add",
    "kombu.transport.base:to_rabbitmq_queue_arguments",
    "kombu.transport.virtual:Channel._get_message_priority",
    "kombu.transport.virtual:Channel._inplace_augment_message",
    "kombu.transport.virtual:Channel._lookup",
    "kombu.transport.virtual:Channel._next_delivery_tag",
    "kombu.transport.virtual.base:queue_declare_ok_t",
    "kombu.transport.virtual.exchange:TopicExchange.key_to_pattern",
)
"""What the transport uses of Celery and Kombu, although they do not promise it."""
_QUEUE_ARGUMENTS = {
    "x-message-ttl": "give the tasks Celery's `expires`",
    "x-dead-letter-exchange": "rejected tasks are dead jobs, which `zbroker queue redrive` runs again",
    "x-max-length": "watch the queue with `zbroker queue describe --max-waiting`",
    "x-max-length-bytes": "watch the queue with `zbroker queue describe --max-waiting`",
}


class NoBackend:
    """Stands for the result backend `zbroker://`."""

    def __init__(self, *_arguments: object, **_options: object) -> None:
        raise ImproperlyConfigured("zbroker is no result backend; use Django's database, SQLAlchemy or rpc://")


def check_libraries() -> None:
    """Raises `ImproperlyConfigured` unless the transport fits the installed Celery and Kombu."""
    found = f"Celery {celery.__version__} with Kombu {kombu.__version__}"
    if min(celery.VERSION[:2], kombu.VERSION[:2]) < _OLDEST:
        raise ImproperlyConfigured(f"{found} is too old for zbroker; upgrade with `{install_command('celery')}`")
    for part in _PRIVATE_PARTS:
        try:
            pkgutil.resolve_name(part)
        except (ImportError, AttributeError):
            raise ImproperlyConfigured(
                f"{found} lacks {part}, which zbroker needs; upgrade zbroker, or install celery==5.7.* and kombu==5.7.*"
            ) from None


def check_worker(worker: Any) -> None:
    """Ends a worker with a pool or protocol that is not served. Celery would only log an `Exception` of a signal."""
    pool = worker.pool_cls
    if getattr(pool, "is_green", False) or pool in ("gevent", "eventlet"):
        raise SystemExit("zbroker does not serve the gevent and eventlet pools; start the worker with `-P threads`")
    if worker.app.conf.task_protocol == 1:  # its messages do not show that they are tasks, or when they are due
        raise SystemExit("zbroker does not serve task_protocol = 1; remove that setting from workers and senders")


def check_exchange(name: str, kind: str) -> None:
    """Raises `ImproperlyConfigured` for a type of exchange that the transport lacks."""
    if kind not in ("direct", "topic", "fanout"):
        raise ImproperlyConfigured(f"exchange {name!r} has the type {kind!r}; zbroker offers direct, topic and fanout")


def check_durable_queue(name: str, arguments: Mapping[str, Any]) -> None:
    """Raises `ImproperlyConfigured` if a work queue cannot do what a durable queue is declared with."""
    # Their senders do not know their bindings, so they would stay empty.
    if name.endswith(".pidbox") or name.startswith("celeryev."):
        raise ImproperlyConfigured(
            "zbroker has no durable queues for commands and events; remove control_queue_durable and "
            "event_queue_durable. The work queues store revocations"
        )
    for argument, instead in _QUEUE_ARGUMENTS.items():
        if arguments.get(argument) is not None:
            raise ImproperlyConfigured(f"zbroker does not offer {argument}; remove it from queue {name!r}: {instead}")
