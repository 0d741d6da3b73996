"""A queue's worker without a thread, for tests that need each job in a certain state. It asks a single node."""

from __future__ import annotations

import itertools
import secrets
from typing import Any

from support.patience import PATIENCE
from support.rawclient import RawClient
from zbroker import Admin, Producer
from zbroker.protocol.messages import Failure, LeasedJob, Work, WorkReply
from zbroker.testing.nodes import wait_for


class BareWorker(RawClient):
    """Holds the jobs that it has taken until it settles them."""

    def __init__(self, servers: str, queue: str, key: Any = None) -> None:
        super().__init__(servers, key)
        self.queue, self.held = queue, []
        self._id, self._numbers = secrets.token_hex(8), itertools.count(1)

    def work(self, **fields: Any) -> WorkReply:
        holding = [job.receipt for job in self.held]
        request = Work(queue=self.queue, worker_id=self._id, number=next(self._numbers), holding=holding, **fields)
        reply = self.ask(request, timeout=PATIENCE)
        assert isinstance(reply, WorkReply), reply
        self.held += reply.jobs
        return reply

    def take(self, count: int) -> list[LeasedJob]:
        jobs: list[LeasedJob] = []

        def has_all() -> bool:
            jobs.extend(self.work(max_jobs=count - len(jobs), max_wait=200).jobs)
            return len(jobs) == count

        wait_for(has_all, PATIENCE)
        return jobs

    def settle(self, ack: Any = (), retry: Any = (), reject: Any = (), error: str = "", delay: int = 0) -> None:
        self.held = [job for job in self.held if job not in (*ack, *retry, *reject)]
        self.work(
            ack=[job.receipt for job in ack],
            retry=[Failure(receipt=job.receipt, delay=delay) for job in retry],
            reject=[Failure(receipt=job.receipt, error=error) for job in reject],
        )

    def drain(self, admin: Admin) -> list[LeasedJob]:
        """Takes and acknowledges jobs until none is waiting."""
        jobs: list[LeasedJob] = []

        def is_drained() -> bool:
            jobs.extend(taken := self.work(max_jobs=100, max_wait=50).jobs)
            self.settle(ack=taken)
            return not taken and not admin.describe_queue(self.queue).waiting

        wait_for(is_drained, PATIENCE)
        return jobs


def send(servers: str, topic: str, *values: Any, **record: Any) -> None:
    with Producer(servers) as producer:
        for delivery in [producer.send(topic, value, **record) for value in values]:
            delivery.result(PATIENCE)
