"""A broker with one Celery worker and one sender, and what is measured on them.

Owns these processes. They stay up between the measurements, so that they are warm.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

from bench import peers
from bench.harness.worker import BenchError, Worker
from bench.peers.base import Deployment
from bench.peers.installer import python_of
from bench.queues.celery import goals
from bench.queues.workers import PATIENCE_S, check

PAUSE_S = 0.01
"""Between two lone tasks: long enough for the acknowledgement of the first."""


def cpu_seconds(pid: int) -> float:
    """Returns a process's CPU time from its Linux clock. The ticks in /proc are too coarse for an idle one."""
    return time.clock_gettime(~pid << 3 | 2)


class Site(contextlib.ExitStack):
    """The processes of one system with one of the `goals.SETTINGS`."""

    def __init__(self, system: str, setting: str) -> None:
        super().__init__()
        self.system, self.setting = system, setting
        self._sent = 0

    def start(self) -> None:
        """Starts all processes, and does not wait for the worker."""
        kind = "zbroker" if self.system == goals.OWN else "redis"
        folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="zbroker-bench-")))
        deployment = Deployment(1, "never" if self.system == goals.UNFLUSHED else "always")
        self._server = self.enter_context(peers.known()[kind].start(folder, deployment))
        command = (sys.executable if kind == "zbroker" else str(python_of("celery")), "-m", "bench.queues.celery.app")
        args = {"url": f"{kind}://{self._server.servers}", "acks_late": int(self.setting == goals.ACKS_LATE)}
        self._worker = self.enter_context(Worker(command, "work", None, **args))
        self._sender = self.enter_context(Worker(command, "send", None, **args))

    def cpu_seconds(self) -> dict[str, float]:
        """Returns the CPU time so far of the broker, of the sender, and of the worker with its pool."""
        main = self._worker.process.pid
        pool = [int(pid) for file in Path(f"/proc/{main}/task").glob("*/children") for pid in file.read_text().split()]
        parts = {"broker": self._server.pids, "sender": [self._sender.process.pid], "worker": [main, *pool]}
        return {part: sum(map(cpu_seconds, pids)) for part, pids in parts.items()}

    def run_tasks(self, count: int, *, backlog: bool = False) -> list[float]:
        """Sends so many tasks, and returns their latencies in seconds once each has run.

        Raises:
            BenchError: a task was lost or repeated.
        """
        first, self._sent = self._sent, self._sent + count
        self._sender.go(f"{first} {count} {int(backlog)}")
        done = [self._next_task() for _ in range(count)]
        check([number - first for number, _ in done], count)
        return [seconds for _, seconds in done]

    def _next_task(self) -> tuple[int, float]:
        if self._sender.process.poll() is not None:
            self._sender.line(1)  # raises, with the sender's last words
        match self._worker.line(PATIENCE_S).split():
            case ["task", number, seconds]:
                return int(number), float(seconds)
            case said:
                raise BenchError(f"the worker said: {' '.join(said)}")

    def stream(self, count: int) -> dict[str, float]:
        """Returns the figures of tasks that are sent as fast as `delay` returns, while the worker runs them."""
        before, start = self.cpu_seconds(), time.monotonic()
        self.run_tasks(count)
        took = time.monotonic() - start
        used = self._used_since(before)
        parts = {f"a stream, {part}'s CPU µs": 1e6 * seconds / count for part, seconds in used.items()}
        return {goals.EFFICIENCY: count / sum(used.values()), goals.RATE: count / took, **parts}

    def backlog(self, count: int) -> dict[str, float]:
        """Returns the figure of tasks that are all sent before the worker takes the first."""
        before = self.cpu_seconds()
        self.run_tasks(count, backlog=True)
        return {goals.BACKLOG: count / sum(self._used_since(before).values())}

    def _used_since(self, before: dict[str, float]) -> dict[str, float]:
        time.sleep(0.1)  # the last acknowledgements are part of the work
        return {part: seconds - before[part] for part, seconds in self.cpu_seconds().items()}

    def lone(self, count: int) -> dict[str, float]:
        """Returns the median time from the call of `delay` to the start of the task, for one task at a time."""
        latencies = []
        for _ in range(count):
            time.sleep(PAUSE_S)
            latencies += self.run_tasks(1)
        return {goals.LATENCY: 1000 * statistics.median(latencies)}

    def requests_for_tasks(self) -> int:
        """Returns how often the worker has asked for tasks. It has run some, so none means that the count is broken."""
        line = self._worker.go().line(PATIENCE_S)
        if not line.startswith("{"):
            raise BenchError(f"an idle worker said: {line}")
        if not (count := int(json.loads(line)["requests"])):
            raise BenchError("the worker's requests for tasks cannot be counted")
        return count
