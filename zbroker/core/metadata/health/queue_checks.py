"""Finds queues that need an operator: their jobs are dead, lost or not worked on, or they keep a disk from being freed.

A queue with `hold_retention` *holds* its topics' records: retention by age deletes nothing from its oldest unfinished
or dead job on, unless the queue has copied that job's record. The partition's leader notices when that keeps records
beyond their retention. The queue's coordinator notices the other problems. To *redrive* a dead job is to give it new
attempts.

Each check takes one node's facts, and the table in `checks` makes its problems findings. A node sends all its findings
to the other nodes every few seconds, so each check names only the first `NAMED_MAX` queues.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from zbroker.base.text import command_line
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.problem import Problem

NAMED_MAX = 20
LOST_MS = 86_400_000
"""For how long a loss is a finding. The queue's count of lost jobs stays."""
UNATTENDED_MS = 26 * 3_600_000
"""For how long jobs may wait without a worker. A worker that a schedule starts once a day is no problem."""
STALLED_FACTOR = 5
"""Workers seem to hang after this many times the longest recent job."""
_OUT_OF_ORDER = (
    ". A redriven job runs after the later jobs of its key, so discard a job that these have made obsolete. With a "
    "higher `attempts`, the order outlasts a longer outage"
)
_UNCOPIED = "is delayed or dead, and the queue cannot keep a copy of its record"
_UNTIL_IT_RUNS = "The space is freed once the job has run, so redrive it if it is dead"
_HOLD_CAUSES = {
    "waiting": "waits for a worker: start one, or more",
    "leased": "is still running: if its handler hangs, restart its worker",
    "old_level": "may be waiting, delayed or dead. Run the queue's workers. Delayed and dead jobs stop holding records "
    "after `zbroker cluster finish-upgrade`",
    "compacted": f"{_UNCOPIED}, because the topic is compacted. {_UNTIL_IT_RUNS}",
    "no_room": f"{_UNCOPIED}, because the room for copies is used up. Redrive dead jobs, or send jobs with long delays "
    "to a topic of their own",
    "large": f"{_UNCOPIED}, because that is too large. {_UNTIL_IT_RUNS}",
    "unreadable": f"{_UNCOPIED}, because that cannot be read: see the findings about damage",
}
_NO_CAUSE = "is unfinished, and the queue's coordinator has not let go of its record: see whether all nodes are up"


def queue_holds_retention(facts: NodeFacts) -> Iterator[Problem]:
    """Queues that keep records beyond their topic's retention."""
    return _first_few(
        Problem(
            held.queue,
            f"queue {held.queue!r} keeps {held.topic}/{held.partition} beyond its retention, and the disk fills "
            f"meanwhile. Job {held.topic}/{held.partition}/{held.floor} {_HOLD_CAUSES.get(held.cause, _NO_CAUSE)}",
            command_line("queue describe", held.queue),
        )
        for held in {held.queue: held for held in sorted(facts.held_partitions, reverse=True)}.values()
    )


def queue_full(facts: NodeFacts) -> Iterator[Problem]:
    """Queues that take up no new records."""
    return _first_few(
        Problem(
            queue.name,
            f"queue {queue.name!r} is full, with {queue.jobs.get('delayed', 0):,} delayed and "
            f"{queue.jobs.get('dead', 0):,} dead jobs: newer records wait in their topics until some of these are "
            "finished or discarded",
            command_line("queue jobs", queue.name, state="dead" if queue.jobs.get("dead") else "delayed"),
        )
        for queue in facts.queues
        if queue.is_full
    )


def queue_without_workers(facts: NodeFacts) -> Iterator[Problem]:
    """Queues whose jobs have waited for over a day without any worker."""
    return _first_few(
        Problem(
            queue.name,
            f"queue {queue.name!r} has {_jobs(queue.jobs['waiting'], 'waiting job')}, and has had no worker for over "
            "a day: start a worker",
            command_line("queue describe", queue.name),
        )
        for queue in facts.queues
        if queue.unattended >= UNATTENDED_MS and queue.jobs["waiting"] and not queue.workers
    )


def queue_stalled(facts: NodeFacts) -> Iterator[Problem]:
    """Queues whose jobs wait while all workers have been busy for far longer than a job takes."""
    return _first_few(
        Problem(
            queue.name,
            f"queue {queue.name!r} has {_jobs(queue.jobs['waiting'], 'waiting job')}, and its workers have finished no "
            "job for far longer than usual: if their handlers hang, restart the workers",
            command_line("queue describe", queue.name),
        )
        for queue in facts.queues
        if queue.workers and queue.jobs["waiting"]
        if queue.unattended >= (STALLED_FACTOR * queue.longest_job or UNATTENDED_MS)
    )


def queue_dead_jobs(facts: NodeFacts) -> Iterator[Problem]:
    """Returns a problem for each queue that has dead jobs."""
    return _first_few(
        Problem(
            queue.name,
            f"queue {queue.name!r} has {_jobs(dead, 'dead job')}"
            + (f" (one with the error {queue.dead_error[:200]!r})" if queue.dead_error else "")
            + ": fix the cause and redrive, or discard"
            + (_OUT_OF_ORDER if queue.is_ordered else ""),
            command_line("queue jobs", queue.name, state="dead"),
            count=dead,
        )
        for queue in facts.queues
        if (dead := queue.jobs.get("dead", 0))
    )


def queue_lost_jobs(facts: NodeFacts) -> Iterator[Problem]:
    """Queues whose records were taken from them lately."""
    return _first_few(
        Problem(
            queue.name,
            f"queue {queue.name!r} has lost {_jobs(queue.lost, 'job')}: records were unreadable, or were deleted by "
            f"retention_size, on request, or by age without hold_retention. The log of {facts.node} says which",
            count=queue.lost,
        )
        for queue in facts.queues
        if queue.lost_ago is not None and queue.lost_ago < LOST_MS
    )


def _jobs(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _first_few(problems: Iterable[Problem]) -> Iterator[Problem]:
    found = sorted(problems)
    yield from found[:NAMED_MAX]
    if len(found) > NAMED_MAX:
        yield Problem("", f"and so it is with further queues, such as {found[-1].subject!r}", "zbroker queue list")
