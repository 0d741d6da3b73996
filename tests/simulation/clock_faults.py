"""Clocks that are wrong, fast, slow, or set."""

from __future__ import annotations

from simulation.fault_schedule import FaultSchedule

from zbroker.shared.topics import DAY
from zbroker.testing.simulator.cluster import WALL_START_MS
from zbroker.testing.simulator.timeline import MS


class ClockFaults:
    """Each method is a fault of the profiles."""

    def __init__(self, schedule: FaultSchedule) -> None:
        self._schedule = schedule
        self._cluster = schedule.cluster
        self._rng = schedule.rng

    def clock_jump(self) -> None:
        """A wall clock is set, forwards or back."""
        machine = self._rng.choice(list(self._cluster.machines.values()))
        machine.wall_offset += self._rng.choice((-1, 1)) * self._rng.choice((50, 5_000, 86_400_000))

    def clock_wrong(self) -> None:
        """A machine comes up in 1970, or weeks to years ahead; or its clock is set right."""
        machine = self._rng.choice(list(self._cluster.machines.values()))
        machine.wall_offset = self._rng.choice((-WALL_START_MS, 0, 0, *(days * DAY for days in (8, 31, 366))))
        if machine.process is not None and self._rng.random() < 0.5:
            machine.kill()
            self._schedule.start_later(machine, most=1.0)

    def clock_drift(self) -> None:
        """A wall clock is fast or slow."""
        machine = self._rng.choice(list(self._cluster.machines.values()))
        machine.wall_drift = self._rng.uniform(-0.05, 0.05)

    def clock_pace(self) -> None:
        """A monotonic clock is fast or slow for a while."""
        machine = self._rng.choice(list(self._cluster.machines.values()))
        machine.set_clock_rate(self._rng.choice((0.8, 0.95, 1.05, 1.25)))
        self._schedule.undo_later(lambda: machine.set_clock_rate(1.0))

    def clock_strobe(self) -> None:
        """A wall clock goes to and fro."""
        machine = self._rng.choice(list(self._cluster.machines.values()))
        for turn in range(10):
            step = 300 if turn % 2 == 0 else -300
            self._cluster.timeline.after(
                turn * 50 * MS,
                lambda step=step: setattr(machine, "wall_offset", machine.wall_offset + step),  # type: ignore[misc]
            )
