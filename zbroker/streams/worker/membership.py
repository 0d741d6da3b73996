"""Keeps a worker in the app's consumer group, which decides which tasks the worker runs.

Each task has one partition of its stage's commit log topic. The group subscribes to these topics, and reads nothing:
the member that is assigned partition i runs task i. The group only spreads the work. A task's new owner fences the
former owner in the commit log itself, so an assignment that is out of date does no harm.

The group is polled by a thread of its own. That thread would keep the tasks even if the worker hung in one of the
application's functions. So it leaves the group while the `StuckWatch` says so, and joins again afterwards.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from zbroker.client.consumer.consumer import Consumer
from zbroker.client.lasting_warning import RecurringWarning
from zbroker.errors import MemberFenced
from zbroker.streams.task.task import STOP_TIMEOUT
from zbroker.streams.task.task_manager import TaskId
from zbroker.streams.worker.host import log
from zbroker.streams.worker.stuck import StuckWatch

POLL = 0.2
CLOSE_TIMEOUT = 1.5


class Membership:
    """A thread that polls the group, so that the worker stays a member during a long restore.

    Attributes:
        assigned: the worker's tasks. `on_change` is called after each change.
        error: why the thread has ended.
    """

    def __init__(
        self, open_consumer: Callable[..., Consumer], on_change: Callable[[], None], watch: StuckWatch
    ) -> None:
        self.assigned: frozenset[TaskId] = frozenset()
        self.error: Exception | None = None
        self._open_consumer, self._on_change, self._watch = open_consumer, on_change, watch
        self._running: frozenset[TaskId] = frozenset()
        self._changed = threading.Condition()
        self._closing = False
        self._consumer: Consumer | None = None
        self._thread = threading.Thread(target=self._run, name="zbroker-streams-group", daemon=True)
        self._thread.start()

    def report(self, running: frozenset[TaskId]) -> None:
        """Records that the worker is making progress, and which tasks it has open."""
        self._watch.report()
        if running != self._running:
            with self._changed:
                self._running = running
                self._changed.notify_all()

    def close(self) -> None:
        """Leaves the group."""
        with self._changed:
            self._closing, self._running = True, frozenset()
            self._changed.notify_all()
        if self._consumer is not None:
            self._consumer.wakeup()
        self._thread.join(CLOSE_TIMEOUT + POLL)

    def _run(self) -> None:
        try:
            while not self._closing:
                if self._watch.is_stuck():
                    time.sleep(POLL)
                else:
                    self._be_member()
        except Exception as error:
            self.error = error
            self._on_change()

    def _be_member(self) -> None:
        self._consumer = self._open_consumer(
            on_assigned=self._on_assigned, on_revoked=self._on_revoked, on_lost=self._on_lost
        )
        removals = RecurringWarning()
        try:
            while not self._closing:
                if self._watch.is_stuck():
                    log.error(
                        "a function has not returned for %.0f s; other workers take over until it does",
                        self._watch.limit_s,
                    )
                    return
                try:
                    self._consumer.poll(POLL)
                except MemberFenced:
                    sentence = "the group has not heard from this worker in time and has moved its tasks; joining again"
                    removals.note(sentence, time.monotonic())
        finally:
            self._consumer.close(CLOSE_TIMEOUT)
            self._on_lost(list(self.assigned))

    def _on_assigned(self, tasks: Sequence[TaskId]) -> None:
        assert self._consumer is not None
        self._consumer.pause()
        self.assigned = self.assigned.union(tasks)
        self._on_change()

    def _on_lost(self, tasks: Sequence[TaskId]) -> None:
        self.assigned = self.assigned.difference(tasks)
        self._on_change()

    def _on_revoked(self, tasks: Sequence[TaskId]) -> None:
        """Waits until the tasks have stopped, so that a next owner on this machine finds their files unlocked."""
        self._on_lost(tasks)
        with self._changed:
            self._changed.wait_for(lambda: self._running.isdisjoint(tasks) or self._watch.is_stuck(), STOP_TIMEOUT + 1)
