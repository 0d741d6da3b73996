"""Faults that wait until a node takes a step of an erasure. These steps are too short for a random moment to hit."""

from __future__ import annotations

from collections.abc import Callable

from simulation.fault_schedule import FaultSchedule
from simulation.pack_faults import CARD_DELAY

from zbroker.core.log import file_names
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import SECOND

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

    def lost_swap(self) -> None:
        """A card stores the writes after a swap, and loses the swap itself with its power."""
        machine = self._schedule.any_up()
        if machine is None:
            return
        disk = machine.disk

        def hook(kind: str, path: str) -> None:
            if kind != "rename" or not path.endswith(file_names.REWRITTEN):
                return
            disk.hook = None
            stem = path.removesuffix(file_names.REWRITTEN)
            old = next(stem + suffix for suffix in (file_names.LOG, file_names.PACK) if disk.size(stem + suffix) >= 0)
            file, process = disk._file(old).copy(), machine.process

            def cut_power() -> None:
                if machine.process is process:
                    self._schedule.done["lost a swap"] += 1
                    machine.lose_power()
                    folder, name = disk._place(old)
                    folder.change((name, file))
                    folder.flush()
                    self._schedule.start_later(machine, most=1.0)

            self._schedule.later(self._rng.randrange(CARD_DELAY), cut_power)

        disk.hook = hook

    def late_records(self) -> None:
        """One node gets the metadata at once, and records seconds later."""
        machine = self._schedule.any_up()
        if machine is None:
            return
        cluster = self._schedule.cluster
        lanes = [(name, machine.name, lane) for name in cluster.names for lane in ("data", "bulk")]
        cluster.network.lane_delays.update(dict.fromkeys(lanes, 6 * SECOND))
        self._schedule.undo_later(lambda: [cluster.network.lane_delays.pop(lane, None) for lane in lanes])
