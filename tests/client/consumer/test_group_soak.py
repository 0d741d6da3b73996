"""A consumer group through everything: members come, stop, are killed and freeze, and its coordinator is killed twice.

Three nodes, 12 partitions, a producer, and six members as processes of their own. At the end every record was
processed; twice only what a member had in hand or had not committed when it died. Then six static members are
restarted one after the other, as when a new version is rolled out: no partition moves.

With `-s` it prints for each event how long the partitions that it moved were without a reader, and how long the others
paused. Beside it stands the longest small append and flush on the same disk: what the machine adds to every pause.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from zbroker import Admin, GroupDescription, Producer, ZBrokerError
from zbroker.testing.journals import (
    Journal,
    Run,
    duplicates,
    missing,
    pauses,
    taken_over,
)
from zbroker.testing.members import BATCH, MemberProcess
from zbroker.testing.nodes import ClusterProcesses, wait_for

TOPIC, GROUP = "bench", "survivors"
TESTS = Path(__file__).parents[2]
PARTITIONS, MEMBERS = 12, 6
BATCH_S = 0.01
LOOK_S = 0.1
NAP_S = 0.01
SETTLE_S = 1.5
"""Seconds before and after an event over which the others' pauses are looked at."""


class Watcher:
    """Looks at the group again and again: what it has committed, and when."""

    def __init__(self, servers: str) -> None:
        self.looks: list[tuple[float, GroupDescription]] = []
        self._go_on = True
        self._admin = Admin(servers, timeout=2.0, client_id="watcher")
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while self._go_on:
            began = time.monotonic()
            with contextlib.suppress(ZBrokerError):
                self.looks.append((began, self._admin.describe_group(GROUP)))
            time.sleep(LOOK_S)

    def committed(self, before: float) -> dict[int, int]:
        """What was committed for certain at a moment."""
        found: dict[int, int] = {}
        for at, look in self.looks:
            if at < before:
                found = {one.partition: one.offset or 0 for one in look.offsets}
        return found

    def close(self) -> None:
        self._go_on = False
        self._thread.join()
        self._admin.close()


class DiskLatency:
    """One thread that naps, appends a little to a file and flushes it, again and again: how long that takes here."""

    def __init__(self, folder: Path) -> None:
        self._took: list[tuple[float, float]] = []
        self._go_on = True
        self._path = folder / "yardstick"
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with self._path.open("wb", buffering=0) as out:
            while self._go_on:
                began = time.monotonic()
                time.sleep(NAP_S)
                out.write(b"x" * 100)
                os.fdatasync(out.fileno())
                self._took.append((began, time.monotonic() - began - NAP_S))

    def longest(self, since: float, until: float) -> float:
        """The longest in between, in seconds."""
        return max((took for at, took in self._took if since < at < until), default=0.0)

    def close(self) -> None:
        self._go_on = False
        self._thread.join()


class GroupRun:
    """The cluster, its members, and what is done to them."""

    def __init__(self, cluster: ClusterProcesses, folder: Path, session: float) -> None:
        self.cluster = cluster
        self.folder = folder
        self.session = session
        self.members: dict[str, MemberProcess] = {}
        self.all: list[MemberProcess] = []
        self.events: list[tuple[float, str, str]] = []
        """When, what, and to whom."""
        self._numbers = itertools.count(1)
        self._ends_at_freeze: dict[str, dict[int, int]] = {}

    def add(self, instance: str | None = None) -> str:
        """Another member."""
        name = f"m{next(self._numbers)}"
        options = {"session_timeout": self.session} | ({"instance": instance} if instance else {})
        member = MemberProcess(name, self.cluster.servers, TOPIC, GROUP, self.folder, **options)
        self.members[name] = member
        self.all.append(member)
        return name

    def event(self, what: str, whom: str) -> None:
        """Notes what is done."""
        self.events.append((time.monotonic(), what, whom))
        print(f"  {what:8} {whom}", flush=True)

    def stop(self, name: str) -> None:
        self.event("stop", name)
        status = self.members.pop(name).stop()
        assert status == 0, f"{name} ended with {status}"

    def kill(self, name: str) -> None:
        self.event("kill", name)
        self.members.pop(name).kill()

    def freeze(self, name: str) -> None:
        self.event("freeze", name)
        self.members[name].freeze()
        partitions = self.cluster.admin.describe_topic(TOPIC).partitions
        self._ends_at_freeze[name] = {one.partition: one.end_offset or 0 for one in partitions}

    def thaw(self, name: str) -> None:
        self.event("thaw", name)  # first, since the member may learn that it is fenced before this process runs again
        self.members[name].thaw()

    def journals(self) -> list[Journal]:
        journals = {member.name: member.journal() for member in self.all}
        for at, what, name in self.events:
            if what == "freeze":
                thawed_at = next(member.frozen[0][1] for member in self.all if member.name == name)
                journals[name] = with_poll_in_hand(journals[name], at, thawed_at, self._ends_at_freeze[name])
        return list(journals.values())

    def stable(self, count: int) -> Callable[[], bool]:
        """Whether so many members share everything."""

        def found() -> bool:
            try:
                group = self.cluster.admin.describe_group(GROUP)
            except ZBrokerError:
                return False
            held = sum(len(member.assignment) for member in group.members)
            return group.state == "stable" and len(group.members) == count and held == PARTITIONS

        return found

    def close(self) -> None:
        for member in self.all:
            member.kill()


def with_poll_in_hand(journal: Journal, frozen_at: float, thawed_at: float, ends: dict[int, int]) -> Journal:
    """Dates the records that a frozen member had in hand back to the freeze.

    A member may be frozen after its consumer has handed out records, and before it has written them into its journal.
    These are the first records after the thaw, fit into one poll, and were in the log at the freeze, whose `ends` are
    given. Any other record keeps its time, and so counts as handed out after the member's session had expired.
    """
    runs, room = list(journal.runs), BATCH
    fenced_at = journal.when("fenced", thawed_at) or float("inf")
    for index, run in enumerate(runs):
        if run.at > thawed_at:
            room -= run.after - run.first
            if room < 0 or run.after > ends[run.partition] or run.at > fenced_at:
                break
            runs[index] = run._replace(at=frozen_at)
    return journal._replace(runs=runs)


def produce(servers: str, rate: int) -> None:
    """Sends at a steady rate until standard input ends."""
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    sent = 0
    began = time.monotonic()
    with Producer(servers, delivery_timeout=60.0) as producer:
        while not ended.wait(BATCH_S):
            due = int((time.monotonic() - began) * rate)
            for number in range(sent, due):
                producer.send(TOPIC, b"%020d" % number + bytes(80), partition=number % PARTITIONS)
            sent = due
    print(sent, flush=True)


def run_faults(scene: GroupRun, rate: int, fsync: str) -> bool:
    """A minute of everything, and what came of it."""
    cluster, session = scene.cluster, scene.session
    cluster.admin.create_topic(TOPIC, partitions=PARTITIONS, fsync=fsync)
    producer = subprocess.Popen(
        [sys.executable, __file__, cluster.servers, str(rate)], env={**os.environ, "PYTHONPATH": str(TESTS)},
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    )  # fmt: skip
    watcher, yardstick = Watcher(cluster.servers), DiskLatency(scene.folder)
    try:
        first = [scene.add() for _ in range(MEMBERS)]
        wait_for(scene.stable(MEMBERS), 60, "the group to be stable")
        time.sleep(3)
        scene.event("nothing", "-")
        time.sleep(4)
        scene.event("add", scene.add())
        time.sleep(4)
        scene.stop(first[1])
        time.sleep(4)
        scene.kill(first[2])
        time.sleep(session + 2)
        scene.event("add", scene.add())
        time.sleep(3)
        kill_coordinator(scene)
        time.sleep(4)
        scene.freeze(first[3])
        time.sleep(session + 3)
        scene.thaw(first[3])
        time.sleep(4)
        scene.stop(first[4])
        time.sleep(3)
        scene.event("add", scene.add())
        time.sleep(3)
        kill_coordinator(scene)
        time.sleep(3)
        scene.kill(first[5])
        time.sleep(session + 3)
        sent = int(producer.communicate(timeout=120)[0])
        ends = wait_for(lambda: drained(scene), 60, "everything to be read and committed")
        for name in list(scene.members):
            scene.members.pop(name).stop()
    finally:
        producer.kill()
        watcher.close()
        yardstick.close()
        scene.close()
    return check_results(scene, watcher, yardstick, sent, ends)


def kill_coordinator(scene: GroupRun) -> None:
    """Kills the node that coordinates the group, and starts it again a while later."""
    name = scene.cluster.admin.describe_group(GROUP).coordinator
    scene.event("kill", name)
    scene.cluster.kill(name)
    time.sleep(4)
    scene.event("start", name)
    scene.cluster.nodes[name].spawn()
    scene.cluster.wait_until_healed(60)


def drained(scene: GroupRun) -> dict[int, int] | None:
    """The partitions' ends, once the group has committed up to there."""
    found = scene.cluster.admin.describe_group(GROUP)
    if len(found.offsets) < PARTITIONS or any(one.lag != 0 for one in found.offsets):
        return None
    return {one.partition: one.offset or 0 for one in found.offsets}


def check_results(scene: GroupRun, watcher: Watcher, yardstick: DiskLatency, sent: int, ends: dict[int, int]) -> bool:
    """Prints what came of it; False where something is not as it must be."""
    journals = {journal.name: journal for journal in scene.journals()}
    wrong: list[str] = []
    print(f"\n{sent:,} records sent, {sum(ends.values()):,} in the log, ", end="")
    lost = missing(journals.values(), ends)
    wrong += [f"nobody was handed {gap}" for gap in lost[:5]]
    twice = duplicates(journals.values())
    print(f"{sum(one.after - one.first for one in twice):,} handed out twice")
    wrong += bad_duplicates(scene, watcher, twice)
    for event in scene.events:
        wrong += moved(scene, yardstick, journals, event)
    print()
    for line in wrong:
        print(f"WRONG: {line}")
    return not wrong


def bad_duplicates(scene: GroupRun, watcher: Watcher, twice: list) -> list[str]:  # type: ignore[type-arg]
    """Duplicates without an excuse: of a member that did not die, or of what it had committed."""
    wrong = []
    for member in scene.all:
        mine = [one for one in twice if one.before == member.name]
        moments = [at for at in (member.died_at, *(since for since, _ in member.frozen)) if at]
        if not moments:
            out = [at for kind, at, _ in member.journal().entries if kind == "fenced"]
            wrong += [f"{member.name} was put out of the group" for _ in out]
            wrong += [f"{one} though {member.name} did not die" for one in mine[:3]]
            continue
        committed = watcher.committed(max(moments))
        bad = [one for one in mine if one.first < committed.get(one.partition, 0)]
        wrong += [f"{one} was committed" for one in bad[:3]]
    return wrong


def longest_pause(journals: dict[str, Journal], but: str, since: float, until: float) -> tuple[float, int]:
    """The longest pause in partitions that stayed with a member, in seconds, and how many partitions those are."""
    held = {run.partition for run in journals[but].runs_between(since, until)} if but in journals else set()
    found = pauses(journals.values(), since, until)
    others = [pause for partition, pause in found.items() if partition not in held]
    return max(others, default=0.0), len(others)


def moved(
    scene: GroupRun,
    yardstick: DiskLatency,
    journals: dict[str, Journal],
    event: tuple[float, str, str],
) -> list[str]:
    """How long an event's partitions were without a reader, and how long the others paused: printed only.

    Returns what a member did wrong after it was thawed.
    """
    at, what, whom = event
    wrong: list[str] = []
    text = ""
    if whom in journals and what in ("stop", "kill", "freeze"):
        last = at
        held = {run.partition for run in journals[whom].runs_between(at - 1.0, at)}
        if what == "stop":
            last = journals[whom].when("closing", at - 1) or at
        came = taken_over(journals.values(), held, whom, last)
        longest = max((moment - last for moment in came.values()), default=0.0)
        text = f"its {len(held)} partitions with others after {longest * 1000:.0f} ms"
    if what == "thaw":
        args = journals[whom].when("fenced", at) or float("inf")
        handed = journals[whom].runs_between(at, args)
        text = f"told after {(args - at) * 1000:.0f} ms, handed {len(handed)} batches before that"
        if handed or args == float("inf"):
            wrong.append(f"{whom} woke up: {text}")
    after = at + (scene.session + SETTLE_S if what in ("kill", "freeze") else SETTLE_S)
    pause, count = longest_pause(journals, whom, at - 0.2, after)
    if count:
        machine = yardstick.longest(at - 0.2, after)
        others = f"others' {count} partitions paused up to {pause * 1000:.0f} ms (yardstick {machine * 1000:.0f} ms)"
        text += f"{'; ' if text else ''}{others}"
    print(f"  {what:8} {whom:6} {text}")
    return wrong


def rolling(scene: GroupRun) -> bool:
    """Static members are restarted one after the other."""
    scene.cluster.admin.create_topic(TOPIC, partitions=PARTITIONS)
    names = [scene.add(f"i{number}") for number in range(MEMBERS)]
    wait_for(scene.stable(MEMBERS), 60, "the group to be stable")
    before = scene.cluster.admin.describe_group(GROUP)
    for number, name in enumerate(names):
        scene.stop(name)
        scene.event("start", scene.add(f"i{number}"))
        wait_for(lambda: here(scene) == MEMBERS, 30, "the member to be back")
    after = scene.cluster.admin.describe_group(GROUP)
    scene.close()
    same = shares(before) == shares(after)
    print(
        f"\nrolling: epoch {before.epoch} before and {after.epoch} after, "
        f"{after.rebalances - before.rebalances} assignments anew, "
        f"each has {'what it had' if same else 'other partitions'}"
    )
    return same and before.epoch == after.epoch and before.rebalances == after.rebalances


def here(scene: GroupRun) -> int:
    """How many members are there, and not between two starts."""
    found = scene.cluster.admin.describe_group(GROUP)
    return sum(member.state != "away" for member in found.members)


def shares(found: GroupDescription) -> dict[str | None, tuple[tuple[str, int], ...]]:
    """What each static member has."""
    return {member.instance: member.assignment for member in found.members}


@pytest.mark.parametrize(
    ("after", "times"),
    [([100], [1]), ([100, 200], [1, 1]), ([1001], [9]), ([100, 100 + BATCH], [1, 9])],
    ids=["in hand", "two runs in hand", "written during the freeze", "more than a poll"],
)
def test_only_the_poll_in_hand_is_dated_back_to_the_freeze(after: list[int], times: list[int]) -> None:
    firsts = [after[0] - 10, *after[:-1]]
    journal = Journal("m", [Run(9, 0, *offsets) for offsets in zip(firsts, after, strict=True)], [("fenced", 10, [])])
    assert [run.at for run in with_poll_in_hand(journal, 1, 8, {0: 1000}).runs] == times


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[GroupRun]:
    with ClusterProcesses(tmp_path) as cluster, contextlib.closing(GroupRun(cluster, tmp_path, session=4.0)) as scene:
        cluster.wait_until_healed()
        yield scene


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_a_group_processes_every_record_through_a_minute_of_faults(scene: GroupRun) -> None:
    assert run_faults(scene, rate=20_000, fsync="always")


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_a_rolling_restart_of_static_members_moves_no_partition(scene: GroupRun) -> None:
    assert rolling(scene)


if __name__ == "__main__":
    produce(sys.argv[1], int(sys.argv[2]))
