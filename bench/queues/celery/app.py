"""One Celery app for both brokers, as a process: `python -m bench.queues.celery.app work|send url=… acks_late=0|1`.

It has Celery's defaults, and no result backend. Only a zbroker URL imports zbroker, which the peer's Python lacks.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import threading
import time
from typing import Any

from celery import Celery

from bench.harness import load
from bench.harness.load import LoadArgs

POOL = 2
PADDING = "x" * 100


def note(number: int, sent: float, _padding: str) -> None:
    """The task. It says its number and its latency in one write, which the pool's processes cannot interleave."""
    os.write(1, b"task %d %.6f\n" % (number, time.monotonic() - sent))


def build(args: LoadArgs) -> tuple[Celery, Any]:
    """Returns the app and its task."""
    if args.url.startswith("zbroker"):
        import zbroker.celery  # noqa: F401
    app = Celery("bench", broker=args.url)
    app.conf.task_acks_late = bool(args.acks_late)
    return app, app.task(note, name="note")


def requests_for_tasks(url: str) -> int:
    """Returns how often the worker has asked for tasks. Redis counts that itself, and a node does not."""
    if url.startswith("redis"):
        from redis import Redis

        with Redis.from_url(url) as redis:
            stats: Any = redis.info("commandstats")
        return int(stats["cmdstat_brpop"]["calls"])
    from zbroker.client.worker.worker_loop import WorkerLoop

    return sum(each._sent.number for each in gc.get_objects() if type(each) is WorkerLoop)


def work(args: LoadArgs) -> dict[str, Any]:
    """Runs a prefork worker. Each line of input is answered with `requests_for_tasks`."""
    app, _ = build(args)

    def answer() -> None:
        while os.read(0, 100):  # `sys.stdin` has a lock, which the pool's forks would inherit
            os.write(1, json.dumps({"requests": requests_for_tasks(args.url)}).encode() + b"\n")

    threading.Thread(target=answer, daemon=True).start()
    app.worker_main(["--quiet", "worker", f"--concurrency={POOL}"])
    return {}


def send(args: LoadArgs) -> dict[str, Any]:
    """For each line `FIRST COUNT BACKLOG` of input, calls `delay` for so many tasks, one after the other.

    If `BACKLOG` is 1, the worker takes no task until all are sent.
    """
    app, task = build(args)
    queue = app.conf.task_default_queue
    for line in sys.stdin:
        first, count, is_backlog = map(int, line.split())
        if is_backlog and not app.control.cancel_consumer(queue, reply=True, limit=1, timeout=30):
            raise SystemExit("the worker has not answered `cancel_consumer`")
        for number in range(first, first + count):
            task.delay(number, time.monotonic(), PADDING)
        if is_backlog:
            app.control.add_consumer(queue)
    return {}


if __name__ == "__main__":
    load.main({"work": work, "send": send})
