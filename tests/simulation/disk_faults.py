"""Machines that lose their power, and disks that are slow, full, failing or silent."""

from __future__ import annotations

import re

from simulation.fault_schedule import FaultSchedule
from support.segments import fill_up

from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS

STALL_TIMEOUT = 1500
"""Milliseconds after which a simulated node takes its disk for stalled."""
STALL_BORNE = (STALL_TIMEOUT + 4000) * MS
"""By then others lead: the controller may have to be elected, and to notice a silence."""
UNREADABLE = (
    "", "topics/", "topics/", "topics/.*log$", "topics/.*log$", "checkpoint$", "index$", "producers$", "epochs$",
    "compaction$", "flushed-ends$", "metadata/", "metadata/.*log$", "snapshot", "vote-state$", "pack",
)  # fmt: skip
"""Patterns for the paths whose reads fail together."""


class DiskFaults:
    """Each public method is a fault of the profiles."""

    def __init__(self, schedule: FaultSchedule, *, only_stalls: bool) -> None:
        """
        Args:
            only_stalls: nothing but `stall_disk` happens, so that another leader can be expected.
        """
        self._schedule = schedule
        self._cluster = schedule.cluster
        self._rng = schedule.rng
        self._only_stalls = only_stalls
        self._next_read_errors = 0.0

    def power_loss(self) -> None:
        """One machine is off, and comes back later with what was flushed."""
        machine = self._schedule.any_up()
        if machine is not None:
            machine.lose_power()
            self._schedule.start_later(machine)

    def power_loss_all(self) -> None:
        """The whole room is dark."""
        for machine in self._cluster.machines.values():
            machine.lose_power()
            self._schedule.start_later(machine, most=1.0)

    def crash_in_request(self) -> None:
        """The process is killed, or the power goes, in the middle of one of the next requests to the disk."""
        machine = self._schedule.any_up()
        if machine is not None and machine.process is not None:
            machine.process.power_at_crash = self._rng.random() < 0.6
            machine.disk.crash_at = machine.disk.operations + self._rng.randint(1, 60)

    def slow_disk(self) -> None:
        """One disk takes long."""
        machine = self._schedule.any_up()
        if machine is not None:
            machine.disk_slowness = self._rng.choice((10.0, 100.0, 1000.0))
            self._schedule.undo_later(lambda: setattr(machine, "disk_slowness", 1.0), most=3.0)

    def stall_disk(self) -> None:
        """One disk does not answer, and fails nothing. Where that lasts, and it is the only one, others lead."""
        machine = self._schedule.any_up()
        if machine is None or machine.stalled_at is not None:
            return
        machine.stall_disk()
        began = machine.stalled_at
        self._schedule.undo_later(machine.release_disk, most=8.0)

        def check() -> None:
            others = [each for each in self._cluster.machines.values() if each is not machine]
            alone = all(each.stalled_at is None and each.answers_since <= (began or 0) for each in others)
            if others and alone and machine.stalled_at == began:
                leads = self._leads_for_others(machine.name, others[0])
                assert not leads, f"{machine.name}, whose disk stalls, still leads {leads}"
                self._schedule.done["others led for a stalled disk"] += 1

        if self._only_stalls:
            self._cluster.timeline.after(STALL_BORNE, check)

    def _leads_for_others(self, name: str, other: Machine) -> list[str]:
        """Partitions that a node leads, as another one knows, although others could."""
        return [
            f"{topic.name}/{number}"
            for topic in other.broker.metadata.topics.values()
            for number, state in enumerate(topic.partitions)
            if state.leader == name and len(state.isr) > 1
        ]

    def full_disk(self) -> None:
        """One disk has hardly any room."""
        machine = self._schedule.any_up()
        if machine is not None:
            disk = machine.disk
            room = self._rng.choice((0, 500, 5_000))
            if self._rng.random() < 0.7:
                fill_up(disk, room)
            else:  # unused space in segments takes records for a while
                disk.free_bytes = disk.used + room
            self._schedule.undo_later(lambda: setattr(disk, "free_bytes", None), most=3.0)

    def failed_flush(self) -> None:
        """An fsync fails: the node stops."""
        machine = self._schedule.any_up()
        if machine is not None:
            machine.disk.fail_flushes = 1

    def read_errors(self) -> None:
        """All or some reads of one kind of file fail for a while, on one machine or all, and often at a start."""
        machine = self._schedule.any_up()
        if machine is None or self._cluster.now < self._next_read_errors:
            return
        self._next_read_errors = self._cluster.now + 6  # in a row they would last, and be damage on several disks
        pattern = self._rng.choice(UNREADABLE)
        share = self._rng.choice((1.0, 1.0, 0.3))
        for each in self._cluster.up if self._rng.random() < 0.3 else [machine]:
            each.disk.fails_read = lambda path: bool(re.search(pattern, path)) and self._rng.random() < share
            self._schedule.undo_later(lambda disk=each.disk: setattr(disk, "fails_read", None), most=3.0)
            if self._rng.random() < 0.6:
                each.kill()
                self._schedule.start_later(each, most=0.1)
