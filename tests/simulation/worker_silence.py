"""Which workers of a queue have failed, as far as a coordinator may judge that.

Owns a clock for each term of a leader of the queue's partition of `__queues`. It begins anew with the term, and stands
still while the process is frozen. A worker that is not heard for a lease by that clock has failed.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from zbroker.core.groups.records import partition_of
from zbroker.shared.topics import QUEUES_TOPIC
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from simulation.invariants import Invariants

    from zbroker.core.replication.leader import Leader
    from zbroker.testing.simulator.cluster import Process, SimulatedCluster

STEP_MAX = 500 * MS
"""Microseconds that count of a pause between two calls of a broker."""
ROUNDING = 2 * MS
"""Microseconds by which a coordinator's own count may be ahead: it counts whole milliseconds."""


@dataclass(slots=True)
class Term:
    """One leader's term. Times are microseconds.

    Attributes:
        read_at: the process's clock at the last call. `ran`: the term's clock.
        heard: the term's clock when each worker's last answered request came.
    """

    read_at: int
    ran: int = 0
    heard: dict[str, int] = field(default_factory=dict)


class WorkerSilence:
    """The workers of one queue, by their ids."""

    def __init__(self, cluster: SimulatedCluster, invariants: Invariants, queue: str, lease: int) -> None:
        self._cluster, self._invariants, self._queue = cluster, invariants, queue
        self._lease = lease * MS
        self._place: tuple[str, int] | None = None
        self._terms: dict[Leader, Term] = {}
        self._newest_epoch = -1
        self._asking: dict[str, None] = {}
        """Workers that have asked, and have not left."""
        self._silent: set[str] = set()
        self._back_at: dict[str, int] = {}
        self._ended_failures: list[int] = []

    def has_failed(self, worker: str, since: int) -> bool:
        """Whether a worker's leases may have run out since a moment."""
        return worker in self._silent or self._back_at.get(worker, -1) > since

    def failures_since(self, since: int) -> int:
        """How often workers may have lost their leases since a moment."""
        return len(self._silent) + len(self._ended_failures) - bisect_left(self._ended_failures, since)

    def mark(self, process: Process, worker: str) -> tuple[Term, int] | None:
        """A worker's request comes. Returns what `on_answered` needs."""
        term = self._term(process)
        if term is None:
            return None
        if worker not in self._asking:
            self._asking[worker] = None
            term.heard[worker] = term.ran
        return term, term.ran

    def on_answered(self, worker: str, mark: tuple[Term, int] | None, *, has_left: bool) -> None:
        """A request was taken, and so has renewed the worker's leases when it came."""
        if mark is None:
            return
        term, ran = mark
        term.heard[worker] = max(term.heard.get(worker, 0), ran)
        if worker in self._silent:
            self._silent.remove(worker)
            self._back_at[worker] = self._cluster.timeline.now
            self._ended_failures.append(self._cluster.timeline.now)
        if has_left:
            self._asking.pop(worker, None)

    def on_broker_call(self, process: Process) -> bool:
        """Looks for silent workers. Returns whether the process may be the coordinator."""
        return self._term(process) is not None

    def _term(self, process: Process) -> Term | None:
        """The process's term, brought up to date; None if it does not lead."""
        if self._place is None:
            self._place = self._find_place()
            if self._place is None:
                return None
        partition = process.broker.replica_manager.find(*self._place)
        leader = None if partition is None else partition.leader
        if leader is None:
            return None
        clock = process.clock
        term = self._terms.get(leader) or self._terms.setdefault(leader, Term(clock))
        term.ran += min(clock - term.read_at, STEP_MAX)
        term.read_at = clock
        if leader.epoch >= self._newest_epoch:  # what a deposed leader decides is never committed
            self._newest_epoch = leader.epoch
            since = term.ran - self._lease + ROUNDING
            self._silent.update(worker for worker in self._asking if term.heard.get(worker, 0) <= since)
        return term

    def _find_place(self) -> tuple[str, int] | None:
        metadata = self._invariants.metadata
        topic, queue = metadata.topic_by_name(QUEUES_TOPIC), metadata.queues.get(self._queue)
        if topic is None or queue is None:
            return None
        return topic.topic_id, partition_of(queue.name, len(topic.partitions))
