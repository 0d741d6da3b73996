"""Tells a quiet source topic from a topic that cannot be reached. A consumer returns no records in either case."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from time import monotonic

from zbroker.base.wait_reasons import Reason
from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.reasons import cluster_reason
from zbroker.errors import Forbidden, UnknownTopic, ZBrokerError

PAUSE_S = 10.0


@contextlib.contextmanager
def watching_source(job: BridgeRun, admin: Admin) -> Iterator[None]:
    """Asks the source's leaders from a thread, and tells the job's waits. Does nothing unless a node reads these."""
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(PAUSE_S):
            asked_at = monotonic()
            if problem := source_problem(admin, job.settings.source.address):
                sentence, reason = problem
                job.waits.on_due("source", f"{job.settings.source} cannot be read: {sentence}", asked_at, reason)
            else:
                job.waits.on_done("source")
        job.waits.on_done("source")

    if job.is_watched:
        threading.Thread(target=watch, name="zbroker-bridge-source", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def source_problem(admin: Admin, source: str) -> tuple[str, Reason] | None:
    """Returns why a partition of a topic or a pattern cannot be read; None if all leaders answer."""
    answered: set[str] = set()
    try:
        for topic, partition, leader in _leaders(admin, source):
            if not leader:
                return f"{topic}/{partition} has no leader", Reason("no_leader", topic)
            if leader not in answered:
                with contextlib.suppress(Forbidden):  # a pattern may match topics that the user can only see
                    admin.offsets(topic, partitions=[partition])
                answered.add(leader)
    except UnknownTopic as error:
        return str(error), Reason("no_topic", source)
    except ZBrokerError as error:
        return str(error), cluster_reason(error)
    return None


def _leaders(admin: Admin, source: str) -> list[tuple[str, int, str | None]]:
    if not is_pattern(source):
        return [(source, part.partition, part.leader) for part in find_topic(admin, source).partitions]
    topics = [topic for topic in admin.topics() if matches([source], topic.name)]
    return [(topic.name, part.partition, part.leader) for topic in topics for part in topic.partitions]
