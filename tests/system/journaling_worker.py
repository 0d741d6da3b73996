"""A queue's worker as a process that writes down each job that it runs, so that a test can kill and freeze it.

    python journaling_worker.py SERVERS QUEUE JOURNAL run|take

A job's value is its number, which decides what becomes of it. The process ends when its standard input does.
"""

from __future__ import annotations

import os
import sys
import threading
import time

from zbroker import Job, QueueWorker, ZBrokerError

LEASE = 5.0
ATTEMPTS = 3
HAND = 8
"""Most jobs that a worker has at a time."""


def outcome_of(number: int, attempt: int) -> str:
    """Some jobs are rejected, some always fail, and some fail once."""
    if number % 500 == 7:
        return "reject"
    return "retry" if number % 500 == 11 or (number % 25 == 3 and attempt == 1) else "ack"


def main(servers: str, queue: str, path: str, style: str) -> None:
    journal = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def write(kind: str, *words: object) -> None:
        """One write a line, so that the journal is whole whenever the process ends."""
        os.write(journal, " ".join(map(str, (kind, time.monotonic(), *words))).encode() + b"\n")

    def note_stalls() -> None:
        """A process that did not run has failed, whether the test froze it or the machine was busy."""
        while True:
            before = time.monotonic()
            time.sleep(0.1)
            if time.monotonic() - before > LEASE / 2:
                write("stalled", before)

    def handle(job: Job) -> None:
        number = int(job.value)
        write("began", number, job.attempt)
        if number % 100 == 50:
            time.sleep(0.3)  # a slow handler, so that every fault finds jobs in hand
        outcome = outcome_of(number, job.attempt)
        write(outcome, number, job.attempt)
        getattr(job, outcome)()

    def end_with_parent() -> None:
        os.read(0, 1)
        os._exit(1)

    for target in (note_stalls, end_with_parent):
        threading.Thread(target=target, daemon=True).start()
    with QueueWorker(servers, queue=queue) as worker:
        if style == "run":
            worker.run(handle, concurrency=HAND)
        while style == "take":
            jobs = worker.take(max_jobs=HAND)
            for job in jobs:
                handle(job)
            try:
                worker.flush()
            except ZBrokerError as error:
                write("unconfirmed", error.code)
            else:
                for job in jobs:
                    write("confirmed", int(job.value), job.attempt)


if __name__ == "__main__":
    main(*sys.argv[1:])
