"""Faults that wait until a node takes a step of an erasure. These steps are too short for a random moment to hit."""

from __future__ import annotations

from collections.abc import Callable

from simulation.fault_schedule import FaultSchedule

from zbroker.core.log import file_names
from zbroker.testing.simulator.cluster import Machine

STEPS = (
    ("write", file_names.REWRITTEN), ("rename", file_names.REWRITTEN), ("rename", file_names.REWRITTEN),
    ("write", file_names.ERASED + file_names.TEMPORARY),
)  # fmt: skip


class ErasureFaults:
    """Each public method is a fault of the profiles."""

    def __init__(self, schedule: FaultSchedule) -> None:
        self._schedule = schedule
        self._rng = schedule.rng

    def _at_some_step(self, name: str, strike: Callable[[Machine], None]) -> None:
        machine = self._schedule.any_up()
        if machine is None:
            return
        disk = machine.disk
        first, suffix = self._rng.choice(STEPS)
        step = self._rng.randrange(6)
        strike_at = None

        def hook(kind: str, path: str) -> None:
            nonlocal strike_at
            if strike_at is None and kind == first and path.endswith(suffix):
                strike_at = disk.operations + step
            if disk.operations == strike_at and self._schedule.active:
                self._schedule.done[f"{name} while erasing"] += 1
                strike(machine)

        disk.hook = hook

    def crash_in_erasing(self) -> None:
        """The power goes, or the process is killed."""

        def strike(machine: Machine) -> None:
            machine.process.power_at_crash = self._rng.random() < 0.6
            machine.disk.crash_at = machine.disk.operations + 1

        self._at_some_step("crashed", strike)

    def failed_flush_in_erasing(self) -> None:
        """A flush of the new file or of its folder fails."""
        self._at_some_step("failed a flush", lambda machine: setattr(machine.disk, "fail_flushes", 1))

    def full_disk_in_erasing(self) -> None:
        """The disk becomes full."""

        def strike(machine: Machine) -> None:
            disk = machine.disk
            disk.free_bytes = disk.used + self._rng.choice((0, 100))
            self._schedule.undo_later(lambda: setattr(disk, "free_bytes", None), most=3.0)

        self._at_some_step("filled a disk", strike)
