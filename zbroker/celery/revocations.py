"""Makes Celery's command `revoke`, which cancels a task, last for as long as the task waits in the cluster.

Celery broadcasts the command to its workers, which forget it after three hours. A task may wait in the cluster for much
longer, and would then run. So the sender of the command also has zbroker's queues store the revocation, unless it is
addressed only to some workers. A queue then hands out the task at once with the header `REVOKED_HEADER`, and the worker
discards it. Celery's commands travel through exchanges whose names end in `.pidbox`.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping
from typing import Any
from uuid import UUID

from celery.worker import state as worker_state
from kombu.exceptions import KombuError
from kombu.serialization import loads

from zbroker.celery.failures import Unavailable
from zbroker.celery.namespace import Namespace
from zbroker.client.worker.job import Job
from zbroker.errors import ZBrokerError
from zbroker.shared.celery_layout import REVOKED_HEADER

log = logging.getLogger("zbroker.celery")


def store_revocations(channel: Any, namespace: Namespace, message: Mapping[str, Any], exchange: str) -> None:
    """Has the queues store the revocations in a message that this process sends, if it has any."""
    if _is_for_commands(exchange):
        body = channel.decode_body(message["body"], message["properties"].get("body_encoding"))
        command = loads(body, message["content-type"], message["content-encoding"], force=True)  # our own, so trusted
        if task_ids := _revoked_by(command):
            namespace.process.revoke(task_ids)


def note_if_revoked(job: Job[bytes], headers: Mapping[str, Any]) -> None:
    """Has Celery discard a task that its queue has marked as revoked."""
    if (REVOKED_HEADER, b"") in job.headers and "id" in headers:
        worker_state.revoked.add(headers["id"])


def _is_for_commands(exchange: str) -> bool:
    return exchange.endswith(".pidbox") and not exchange.startswith("reply.")


def _revoked_by(command: object) -> list[str]:
    """Returns the ids of the tasks that a command revokes for all workers."""
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": task_ids}, **rest} if not (
            rest.get("destination") or rest.get("pattern")
        ):
            listed = task_ids if isinstance(task_ids, Iterable) and not isinstance(task_ids, str) else [task_ids]
            return [str(task_id) for task_id in listed if isinstance(task_id, str | UUID)]
    return []


class Repeater:
    """Has a worker repeat each revocation that it hears, once it no longer has the task.

    A task that was running may have sent its retry after the queue has found nothing to revoke. Celery's loop calls the
    methods, and never waits for the cluster.
    """

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._heard: set[str] = set()
        self._failed: list[str] = []
        self._thread: threading.Thread | None = None

    def hear(self, message: Any) -> None:
        """Notes a message that Celery has got from a mailbox."""
        if _is_for_commands(str(message.delivery_info.get("exchange"))):
            try:
                task_ids = _revoked_by(message.payload)
            except KombuError:
                return  # Celery could not decode it either, and has said so
            self._heard.update(task_ids)
            for task_id in task_ids:  # Celery notes a UUID as it is, which equals no id of a task that it holds
                worker_state.revoked.add(task_id)

    def repeat(self) -> None:
        """Sends the revocations whose tasks have ended, unless earlier ones are still on their way."""
        if self._thread is not None:
            if self._thread.is_alive():
                return
            self._heard.update(self._failed)
            self._thread, self._failed = None, []
        if self._heard and (ended := [each for each in self._heard if each not in worker_state.requests]):
            self._heard.difference_update(ended)
            self._thread = threading.Thread(target=self._send, args=(ended,), name="zbroker-revoke", daemon=True)
            self._thread.start()

    def _send(self, task_ids: list[str]) -> None:
        try:
            self._namespace.process.revoke(task_ids)
        except Unavailable:
            self._failed = task_ids
        except ZBrokerError as error:
            log.warning("the retries of revoked tasks may run, such as of %s: %s", task_ids[0], error)
