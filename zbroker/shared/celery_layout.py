"""The names and settings by which the transport for Celery, nodes and restores know a namespace. Imports no Celery."""

from __future__ import annotations

CONTROL, REPLIES, EVENTS = SHARED_KINDS = "control", "replies", "events"
SETTINGS = {"retention": "1h", "retention_size": "256MiB", "fsync": "interval"}
"""The settings of a shared topic."""
PRIORITY_MAX = 9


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
