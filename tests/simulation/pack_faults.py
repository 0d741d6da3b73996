"""Faults that wait until a node packs or unpacks a segment. These steps are too short for a random moment to hit."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from simulation.fault_schedule import FaultSchedule

from zbroker.core.log import file_names
from zbroker.core.log.erasing.rewriting import ERASING_REQUESTS, SwapRewritten
from zbroker.core.log.packs.requests import ExchangePacked, WritePacked
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS

PACKING = file_names.PACK + file_names.TEMPORARY
CARD_DELAY = 1000 * MS


class PackFaults:
    """Each public method is a fault of the profiles."""

    def __init__(self, schedule: FaultSchedule) -> None:
        self._schedule = schedule
        self._rng = schedule.rng

    def _at_some_step(self, name: str, strike: Callable[[Machine], None]) -> None:
        """Calls `strike` just before an operation with which a node writes a segment's new form, or exchanges it."""
        machine = self._schedule.any_up()
        if machine is None:
            return
        disk = machine.disk
        first, steps = self._rng.choice((("write", 6), ("rename", 4), ("rename", 4)))
        step = self._rng.randrange(steps)
        strike_at = None

        def hook(kind: str, path: str) -> None:
            nonlocal strike_at
            if strike_at is None and kind == first and path.endswith((PACKING, file_names.UNPACKING)):
                strike_at = disk.operations + step
            if disk.operations == strike_at and self._schedule.active:
                self._schedule.done[f"{name} while packing"] += 1
                strike(machine)

        disk.hook = hook

    def crash_in_packing(self) -> None:
        """The power goes. Or the process is killed, and the power may go while the next process tidies up."""

        def strike(machine: Machine) -> None:
            machine.process.power_at_crash = self._rng.random() < 0.6
            machine.disk.crash_at = machine.disk.operations + 1
            if not machine.process.power_at_crash:
                self._lose_power_after_removal(machine)

        self._at_some_step("crashed", strike)

    def _lose_power_after_removal(self, machine: Machine) -> None:
        disk = machine.disk

        def hook(kind: str, path: str) -> None:
            if kind == "remove" and path.endswith((file_names.LOG, file_names.PACK)) and self._schedule.active:
                disk.hook = None
                disk.crash_at = disk.operations + self._rng.randint(1, 3)

        disk.hook = hook

    def failed_flush_in_packing(self) -> None:
        """A flush of the new file or of its folder fails."""
        self._at_some_step("failed a flush", lambda machine: setattr(machine.disk, "fail_flushes", 1))

    def full_disk_in_packing(self) -> None:
        """The disk becomes full."""

        def strike(machine: Machine) -> None:
            disk = machine.disk
            disk.free_bytes = disk.used + self._rng.choice((0, 100))
            self._schedule.undo_later(lambda: setattr(disk, "free_bytes", None), most=3.0)

        self._at_some_step("filled a disk", strike)

    def wrong_write_in_packing(self) -> None:
        """The disk stores a wrong byte in the next packed file."""
        machine = self._schedule.any_up()
        if machine is None:
            return
        disk = machine.disk

        def hook(kind: str, path: str) -> None:
            if kind == "flush" and path.endswith(PACKING) and self._schedule.active:
                disk.hook = None
                disk._file(path).flush()
                disk.flip_bits(path, self._rng.randrange(disk.size(path)), self._rng.randint(1, 255))

        disk.hook = hook

    def late_cards(self) -> None:
        """All cards do the flushes of packing and erasing a second late, until the whole site goes dark.

        Other flushes stay honest, since losing the newest records is no fault of packing. So does a packer in a hurry.
        """
        schedule = self._schedule
        machines = list(schedule.cluster.machines.values())
        if any(machine.disk.puts_off for machine in machines):
            return
        owed: list[Callable[[], None]] = []

        def cut_power() -> None:
            if machines[0].disk.puts_off is first:
                schedule.done["power lost with late cards"] += 1
                owed.clear()
                for machine in machines:
                    machine.disk.puts_off = None
                    machine.lose_power()
                    schedule.start_later(machine, most=1.0)

        def flush_now(flush: Callable[[], None]) -> None:
            if flush in owed:
                owed.remove(flush)
                flush()

        def put_off(machine: Machine, _path: str, flush: Callable[[], None]) -> bool:
            request = machine.process.storage.running
            if not isinstance(request, (WritePacked, ExchangePacked, *ERASING_REQUESTS)):
                return False
            logs = [each.log for each in machine.broker.replica_manager if each.log.folder == request.owner]
            if not schedule.active or any(log.packer.hurries for log in logs):
                while owed:
                    owed.pop()()
                return False
            owed.append(flush)
            schedule.cluster.timeline.after(CARD_DELAY, lambda: flush_now(flush))
            if isinstance(request, ExchangePacked | SwapRewritten) and self._rng.random() < 0.2:
                schedule.later(self._rng.randrange(CARD_DELAY // 4), cut_power)
            return True

        for machine in machines:
            machine.disk.puts_off = partial(put_off, machine)
        first = machines[0].disk.puts_off

    def slow_encoder(self) -> None:
        """A node's encoder takes so long that the segment may be truncated, deleted or moved meanwhile."""
        machine = self._schedule.any_up()
        if machine is not None:
            machine.encoder_delay = self._rng.choice((300, 1000, 3000)) * MS
            self._schedule.undo_later(lambda: setattr(machine, "encoder_delay", 0))
