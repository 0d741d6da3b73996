"""What faults of every kind share: chance, the time at which each one ends, and the supervisor that restarts nodes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

from zbroker.testing.simulator.cluster import Machine, SimulatedCluster
from zbroker.testing.simulator.timeline import MS, SECOND


class FaultSchedule:
    """The faults of one run that have begun.

    Attributes:
        active: whether faults go on. Once they do not, `SimulatedCluster.heal` mends what is still wrong.
        done: how often each fault began.
        victim: the machine that the fault which begins now is aimed at, if it is aimed.
        late_node: the node that gets the metadata late, or is about to miss some.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"{cluster.seed} faults")
        self.active = False
        self.done: Counter[str] = Counter()
        self.victim: Machine | None = None
        self.late_node: str | None = None
        self._down: set[str] = set()
        """Machines whose start is scheduled already."""

    def end(self) -> None:
        """Nothing that was scheduled happens any more."""
        self.active = False
        self._down.clear()

    def any_up(self) -> Machine | None:
        """One of the machines that have a process."""
        up = self.cluster.up
        return self.victim or (self.rng.choice(up) if up else None)

    def later(self, delay: int, action: Callable[[], object]) -> None:
        """Does something after so many microseconds, if faults still go on by then."""
        self.cluster.timeline.after(delay, lambda: action() if self.active else None)

    def undo_later(self, undo: Callable[[], object], most: float = 5.0) -> None:
        """Ends a fault after a while: mostly about a second, sometimes `most`."""
        seconds = self.rng.choice((0.2, 0.8, 1.5, most)) * (0.5 + self.rng.random())
        self.later(int(seconds * SECOND), undo)

    def start_later(self, machine: Machine, most: float = 4.0) -> None:
        """Starts a machine's next process after a while: at once, or after up to `most` seconds and a half."""
        self._down.add(machine.name)
        delay = int(self.rng.choice((0.05, 0.3, 1.0, most)) * SECOND * (0.5 + self.rng.random()))

        def start() -> None:
            self._down.discard(machine.name)
            if not machine.is_up:
                machine.start()

        self.later(delay, start)

    def supervise(self, before_start: Callable[[Machine], None]) -> None:
        """Starts processes that have failed again, as a supervisor would; `before_start` may mend the machine."""
        if not self.active:
            return
        for machine in self.cluster.machines.values():
            if not machine.is_up and machine.name not in self._down:
                before_start(machine)
                self.start_later(machine)
        self.cluster.timeline.after(200 * MS, lambda: self.supervise(before_start))
