"""Defines how Celery's queues and tasks appear in a cluster: the names of their topics, and a task's id in a record.

The transport for Celery, the nodes and restores all need these rules, so this module imports no Celery. A *namespace*
is the prefix of one Celery app's topics: `shop` has a work queue such as `shop.celery`, and three *shared topics* for
commands, replies and events, such as `shop-control`.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec

from zbroker.protocol.batch import DECODE_ERRORS

CONTROL, REPLIES, EVENTS = SHARED_KINDS = "control", "replies", "events"
SETTINGS = {"retention": "1h", "retention_size": "256MiB"}
"""The settings of a shared topic. With a weaker `fsync`, a node would warn of a loss after each crash."""
PRIORITY_MAX = 9
REVOKED_HEADER = "zbroker-revoked"
"""A coordinator adds this header to a job whose task is revoked."""


class _Hex(msgspec.Struct, gc=False):
    hex: str

    def __str__(self) -> str:
        return "-".join(self.hex[start:end] for start, end in ((0, 8), (8, 12), (12, 16), (16, 20), (20, 32)))


class _Uuid(msgspec.Struct, gc=False):
    """How Kombu writes a `uuid.UUID` in JSON."""

    value: _Hex = msgspec.field(name="__value__")


class _Headers(msgspec.Struct, gc=False):
    id: str | _Uuid
    task: str


class _Task(msgspec.Struct, gc=False):
    headers: _Headers


_decode_task = msgspec.json.Decoder(_Task).decode


def shared_topic(namespace: str, kind: str) -> str:
    """Returns the name of a shared topic."""
    return f"{namespace}-{kind}"


def task_topics(queue_name: str, priority_max: int = PRIORITY_MAX) -> list[str]:
    """Returns the topics of a work queue, by priority from 0 on."""
    return [queue_name, *[f"{queue_name}.p{priority}" for priority in range(1, priority_max + 1)]]


def possible_namespaces(queue_name: str) -> list[str]:
    """Returns the namespaces to which a work queue's name could belong, the longest first.

    >>> possible_namespaces("shop.eu.celery")
    ['shop.eu', 'shop']
    """
    return [queue_name[:at] for at in range(len(queue_name) - 1, 0, -1) if queue_name[at] == "."]


def namespace_of_queue(queue_name: str, topics: Container[str]) -> str | None:
    """Returns the namespace whose commands reach a work queue in a cluster with these topics, or None.

    >>> namespace_of_queue("shop.eu.celery", {"shop.eu.celery", "shop-control", "shop.eu-control"})
    'shop.eu'
    """
    if queue_name not in topics:
        return None
    return next((each for each in possible_namespaces(queue_name) if shared_topic(each, CONTROL) in topics), None)


def task_digest(task_id: str) -> bytes:
    """Returns what stands for a task's id in requests and in the stored state, so it must never change."""
    import hashlib  # it loads OpenSSL, which costs a node without revocations 3 MiB

    return hashlib.blake2b(task_id.encode(errors="surrogatepass"), digest_size=16).digest()


def task_in(value: bytes | None) -> bytes | None:
    """Returns the digest of the task in a record's value, or None if the value is no task of Celery."""
    try:
        task_id = _decode_task(value or b"").headers.id
        return task_digest(task_id if isinstance(task_id, str) else str(task_id.value))
    except (*DECODE_ERRORS, RecursionError):
        return None
