"""Files that are damaged, and disks that are replaced or put back from a copy.

At most one machine is harmed in a run, and only while another machine has everything that it has. No cluster could bear
more.
"""

from __future__ import annotations

from collections.abc import Callable

from simulation.fault_schedule import FaultSchedule

from zbroker.core.log import file_names, unused_space
from zbroker.core.metadata.quorum import FOLDER as METADATA
from zbroker.errors import DataFolderError
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS

SEGMENTS = (".log", ".pack")
REFUSALS = 4
"""How often a node is started on a copy before somebody gives it an empty disk."""


class Damage:
    """Each public method but `repair` is a fault of the profiles.

    Attributes:
        harmed: the one node whose disk may be damaged or replaced.
        replaced: the voter whose disk is another now; somebody has to tell the cluster by command.
    """

    def __init__(self, schedule: FaultSchedule) -> None:
        self._schedule = schedule
        self._cluster = schedule.cluster
        self._rng = schedule.rng
        self.harmed: str | None = None
        self.replaced: str | None = None
        self._metadata_harmed: str | None = None
        self._put_back: str | None = None
        """The node whose folder is an older copy, and how often it has been refused."""
        self._refusals = 0

    def _victim(self) -> Machine | None:
        """The one machine whose disk may be harmed in this run, where the others have everything that it has.

        All must be up and in sync, and the metadata equally far: what is lost here is there twice.
        """
        cluster = self._cluster
        if len(cluster.names) < 3 or len(cluster.serving) < len(cluster.names):
            return None
        if cluster.duplicate_nodes_up:  # it could be taken for the replacement
            return None
        if self.harmed is None:
            self.harmed = self._rng.choice(cluster.voters)
        machine = cluster.machines[self.harmed]
        for other in cluster.machines.values():
            metadata = other.broker.metadata
            states = [state for topic in metadata.topics.values() for state in topic.partitions]
            if not all(metadata.is_up(name) for name in cluster.names) or any(
                sorted(state.isr) != sorted(state.replicas) for state in states
            ):
                return None
        return machine

    def _harm(self, act: Callable[[Machine, str], None], with_file: str = "") -> None:
        """Harms one partition's copy, while its node is down: what is found at the start is not what was left."""
        machine = self._victim()
        if machine is None:
            return
        folders = [partition.log.folder for partition in machine.broker.replica_manager]
        folders = [each for each in folders if not with_file or with_file in machine.disk.list(each)]
        if not folders:
            return
        folder = self._rng.choice(folders)
        copy = machine.disk_logs.of(folder)
        others = (each.disk_logs.by_folder.get(folder, copy) for each in self._cluster.machines.values())
        if any(other.written < copy.written for other in others):
            return  # a replica that was cut off a moment ago still counts as in sync
        machine.kill()
        copy.is_suspect = copy.is_damaged_on_purpose = True
        act(machine, folder)
        self._schedule.start_later(machine, most=1.0)

    def _some_file(self, machine: Machine, folder: str, suffix: str | tuple[str, ...] = SEGMENTS) -> str | None:
        names = [name for name in machine.disk.list(folder) if name.endswith(suffix)]
        return f"{folder}/{self._rng.choice(names)}" if names else None

    def _some_position(self, machine: Machine, path: str) -> int:
        """A position in a file that is not empty: mostly before its unused space, which may be the larger part."""
        size = machine.disk.size(path)
        if self._rng.random() < 0.9:
            size = unused_space.find(machine.disk, path, size) or size
        return self._rng.randrange(size)

    def flip(self) -> None:
        """Bits of one byte are flipped, anywhere in a log."""

        def act(machine: Machine, folder: str) -> None:
            path = self._some_file(machine, folder)
            if path is not None and machine.disk.size(path) > 0:
                machine.disk.flip_bits(path, self._some_position(machine, path), self._rng.randint(1, 255))

        self._harm(act)

    def bad_block(self) -> None:
        """A block of a partition's file cannot be read until it is written again; often the log's last block."""

        def act(machine: Machine, folder: str) -> None:
            disk = machine.disk
            segments = [f"{folder}/{name}" for name in disk.list(folder) if name.endswith(".log")]
            if segments and self._rng.random() < 0.4:
                end = unused_space.find(disk, segments[-1], disk.size(segments[-1]))
                disk.make_unreadable(segments[-1], end - 1, 1)
                return
            path = self._some_file(machine, folder, self._rng.choice(("", SEGMENTS)))
            if path is not None and disk.size(path) > 0:
                disk.make_unreadable(path, self._some_position(machine, path), 1)

        self._harm(act)

    def unreadable_metadata(self) -> None:
        """A file of a voter's metadata cannot be read for as long as faults go on."""
        machine = self._victim()
        if machine is None:
            return
        unreadable = self._some_file(machine, METADATA, "")
        machine.disk.fails_read = lambda path: path == unreadable
        machine.kill()
        self._schedule.start_later(machine, most=1.0)

    def cut_file(self) -> None:
        """A segment's end is gone."""

        def act(machine: Machine, folder: str) -> None:
            path = self._some_file(machine, folder)
            if path is not None and machine.disk.size(path) > 0:
                machine.disk.cut(path, self._some_position(machine, path))

        self._harm(act)

    def cut_erased_log(self) -> None:
        """The first segment of a log that has finished an erasure is cut, so the log is copied again."""

        def act(machine: Machine, folder: str) -> None:
            path = next(f"{folder}/{name}" for name in machine.disk.list(folder) if name.endswith(SEGMENTS))
            if machine.disk.size(path) > 0:
                machine.disk.cut(path, self._some_position(machine, path))

        self._harm(act, with_file=file_names.ERASED)

    def lose_file(self) -> None:
        """A file of a partition is gone: a segment, an index, a snapshot, the epochs, the checkpoint."""

        def act(machine: Machine, folder: str) -> None:
            path = self._some_file(machine, folder, "")
            if path is not None:
                machine.disk.lose_file(path)

        self._harm(act)

    def lose_folder(self) -> None:
        """A partition's folder is gone."""

        def act(machine: Machine, folder: str) -> None:
            if machine.disk.list(folder):
                machine.disk.lose_file(folder)
                copy = machine.disk_logs.of(folder)
                copy.has_lost_folder = copy.written > 0

        self._harm(act)

    def harm_metadata(self) -> None:
        """Something is wrong with a voter's metadata: it goes on without what is wrong, or is replaced.

        What it has promised to keep is lost; so it must not vote, or count, as the voter that it was.
        """
        machine = self._victim()
        if machine is None or self.replaced is not None:
            return
        names = [name for name in machine.disk.list(METADATA) if not name.endswith(".partial")]
        if not names:
            return
        path = f"{METADATA}/{self._rng.choice(names)}"
        machine.kill("killed, and its metadata harmed")
        copy = machine.disk_logs.of(METADATA)
        copy.is_suspect = copy.is_damaged_on_purpose = True
        if machine.disk.size(path) > 0 and self._rng.random() < 0.7:
            machine.disk.flip_bits(path, self._some_position(machine, path), self._rng.randint(1, 255))
        else:
            machine.disk.lose_file(path)
        self._metadata_harmed = machine.name
        self._schedule.start_later(machine, most=1.0)

    def repair(self, machine: Machine) -> None:
        """Somebody looks after a node that is down: one whose metadata are of no use gets another disk."""
        if machine.is_up or self.replaced is not None or not isinstance(machine.error, DataFolderError):
            return
        if machine.name == self._put_back:
            self._refusals += 1
        if machine.name == self._metadata_harmed or self._refusals >= REFUSALS:
            self.replaced = machine.name
            machine.replace_disk()

    def lying_disk(self) -> None:
        """A disk confirms flushes that it has not done, and then its machine or the whole site loses power.

        It does not matter which replicas are in sync: every committed record is on a second disk.
        """
        cluster = self._cluster
        if len(cluster.names) < 3 or self.replaced is not None:
            return
        if self.harmed is None:
            self.harmed = self._rng.choice(cluster.voters)
        machine = cluster.machines[self.harmed]
        if not machine.is_up or machine.disk.lies:
            return
        machine.disk.lies = True
        self._metadata_harmed = machine.name

        def cut_power() -> None:
            if not machine.disk.lies:
                return
            self._schedule.done["power lost with a lying disk"] += 1
            dark = list(cluster.machines.values()) if self._rng.random() < 0.8 else [machine]
            for each in dark:
                each.lose_power()
                self._schedule.start_later(each)

        self._schedule.later(self._rng.randint(50, 2500) * MS, cut_power)

    def put_back(self) -> None:
        """A node is started on a copy of its folder that was made before its last start."""
        machine = self._victim()
        if machine is None or self.replaced is not None or self._put_back is not None:
            return
        self._put_back = machine.name
        copied = machine.copy_folder()
        self._cluster.trace.note(machine.name, "its folder is copied")
        if self._rng.random() < 0.5:
            machine.stop()
        else:
            machine.kill()

        def exchange() -> None:
            if self.replaced is not None:
                return
            if self._victim() is not machine:  # others lack what it has
                self._schedule.later(200 * MS, exchange)
                return
            # With all of them down it is as much in sync as the others.
            down = self._cluster.up if self._rng.random() < 0.7 else [machine]
            for each in down:
                each.kill("killed, as a folder is put back from a copy")
            machine.restore_folder(copied)
            for each in down:
                self._schedule.start_later(each, most=1.0)

        self._schedule.later(self._rng.randint(1000, 5000) * MS, exchange)

    def replace(self) -> None:
        """A voter's machine is lost for good, and another with an empty disk takes its name."""
        machine = self._victim()
        if machine is None or self.replaced is not None:
            return
        self.replaced = machine.name
        machine.kill("lost for good")
        machine.replace_disk()
        self._schedule.start_later(machine, most=1.0)
