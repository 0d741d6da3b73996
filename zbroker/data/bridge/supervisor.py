"""Runs the bridges of one process, each in a thread, and keeps one bridge's failure from the others.

A file may define many bridges. If one fails, for example because its topic is missing, the others go on, and the failed
one is started again after a growing pause. Once no bridge is running, the process ends with the errors. So a single
bridge is never started again here.

There are two exceptions. A *one-off* bridge has an end, or replays a period. The one-offs of a file make one result
together, so if one fails, all of them stop for good. And a replay that has already sent messages is not started again,
since it would repeat them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from time import monotonic

from zbroker.client.network.backoff import Backoff
from zbroker.data.bridge.endpoint import BridgeRun

FIRST_PAUSE_S = 1.0
PAUSE_MAX_S = 15.0
RECOVERED_S = 10.0
"""A bridge that has been ready for so long no longer counts as failed."""


class Supervisor:
    """Starts failed bridges again, for as long as another bridge works.

    Args:
        run: runs a bridge to its end, or raises.
        explain: returns an error's sentence.
        is_one_off: whether `run` makes a one-off run of every bridge.

    Attributes:
        jobs: each bridge's latest run, by name.
        failures: the errors of the bridges that have not recovered.
        ended: is set for a bridge that will not run again.
        over: is set once no bridge works any more.
    """

    def __init__(
        self,
        jobs: dict[str, BridgeRun],
        run: Callable[[BridgeRun], None],
        explain: Callable[[Exception], str],
        *,
        is_one_off: bool = False,
    ) -> None:
        self.jobs = jobs
        self.failures: dict[str, Exception] = {}
        self.ended = {name: threading.Event() for name in jobs}
        self.over = threading.Event()
        self._run = run
        self._explain = explain
        self._one_offs = [name for name, job in jobs.items() if is_one_off or job.settings.is_one_off]
        self._working = set(jobs)
        self._ready_since: dict[str, float] = {}
        self._causes: dict[str, str] = {}
        self._untold: dict[str, str] = {}
        """The warnings that wait for a bridge's next run. If all bridges fail meanwhile, there is no next run."""
        self._lock = threading.Lock()
        for job in jobs.values():
            job.failed_bridges = self._causes

    def start(self) -> None:
        """Starts all bridges."""
        for name in self.jobs:
            # A daemon, since a call of a database or a resolver may never return.
            threading.Thread(
                target=self._keep_running, args=(name,), name=f"zbroker-bridge {name}", daemon=True
            ).start()

    def stop(self) -> None:
        """Has all bridges end within their timeouts."""
        with self._lock:
            self.over.set()
            for job in self.jobs.values():
                job.stop()

    def on_tick(self, now: float) -> None:
        """Forgets the failures of bridges that work again. `now` is a monotonic time."""
        with self._lock:
            for name in sorted(self._working & self.failures.keys()):
                job = self.jobs[name]
                if job.is_ready and now >= self._ready_since.setdefault(name, now) + RECOVERED_S:
                    del self.failures[name]
                    del self._causes[name]
                    job.say(f"{name}: the bridge works again")

    def _keep_running(self, name: str) -> None:
        pauses = Backoff(lambda: 0.0, FIRST_PAUSE_S, PAUSE_MAX_S, growth=2.0)
        try:
            while True:
                began_at = monotonic()
                if not self._run_once(name):
                    return
                if monotonic() >= began_at + PAUSE_MAX_S:
                    pauses.reset()
                self.over.wait(pauses.next())
                with self._lock:
                    if self.over.is_set():
                        return
                    if name in self._untold:
                        self.jobs[name].warn(self._untold.pop(name))
                    self.jobs[name] = self.jobs[name].successor()
                    self._working.add(name)
        finally:
            self.ended[name].set()

    def _run_once(self, name: str) -> bool:
        """Runs a bridge, and returns whether to start it again."""
        try:
            self._run(self.jobs[name])
        except Exception as error:
            with self._lock:
                return self._on_failure(name, error)
        with self._lock:
            self._on_end(name)
        return False

    def _on_failure(self, name: str, error: Exception) -> bool:
        """Notes a failure, and returns whether to start the bridge again."""
        job = self.jobs[name]
        self.failures[name] = error
        self._on_end(name)
        if name in self._one_offs:  # they are parts of one result
            for other in self._one_offs:
                self.jobs[other].stop()
                self._on_end(other)
        if self.over.is_set():
            return False
        would_repeat = job.settings.is_replay and job.messages > 0
        is_retried = name not in self._one_offs and not would_repeat
        outlook = "the bridge keeps trying" if is_retried else "the bridge has ended"
        cause = f"{self._explain(error).rstrip('.')}; {outlook}"
        if not is_retried:
            job.warn(cause)
        elif cause != self._causes.get(name):
            self._untold[name] = cause
        self._causes[name] = cause
        return is_retried

    def _on_end(self, name: str) -> None:
        self._working.discard(name)
        self._ready_since.pop(name, None)
        if not self._working:
            self.over.set()
