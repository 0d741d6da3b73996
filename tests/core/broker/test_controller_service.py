"""The controller's desk alone, by script: what it gives back to whom, and when."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
from core.metadata.states import apply, nodes, set_isr, topic

from zbroker.core.broker.cluster.controller_service import (
    PREFERRED_ELECTION_MS,
    PREFERRED_ELECTION_STEPS,
    ControllerService,
)
from zbroker.core.broker.interfaces import BrokerSettings
from zbroker.core.metadata.cluster_clock import ClusterClock
from zbroker.core.metadata.controller import partition_leaders, reassignment
from zbroker.core.metadata.raft.voter_set import VoterSet
from zbroker.core.metadata.records import LeaderChanged, MetadataRecord
from zbroker.protocol.peer_messages import ReplaceLeader

PARTITIONS = 50


class ControllerHarness:
    """Node `c`, whose every proposal is taken, beside nodes `a` and `b`; `a` is preferred, and `b` leads."""

    def __init__(self) -> None:
        self.is_controller, self.leader = True, "c"
        self.replica = SimpleNamespace(epoch=1)
        self.cluster_clock = ClusterClock()
        self.voter_set = VoterSet("a", "disk")
        self.caught_up_nodes: list[str] = []
        self.uncommitted_state = self.cluster_state = nodes("abc")
        self.partitions = topic(self.uncommitted_state, *["ab"] * PARTITIONS)
        self.now = 0
        self.appointed: list[list[LeaderChanged]] = []
        settings = BrokerSettings(node="c", cluster_name="x", disk_id="disk-c", host="h", port=1, voters=("c",))
        peers = SimpleNamespace(
            allowance=0, by_name={}, handshakes={}, alive=list, reported_speeds=dict, reported_disks=dict
        )
        self.service = ControllerService(
            settings, cast("Any", self), cast("Any", peers),
            identity=lambda: None, new_id=str, report=lambda *_, **__: None,
        )  # fmt: skip
        self.service.decisions = defaultdict(lambda: lambda *_: ())
        for number in range(PARTITIONS):
            set_isr(self.uncommitted_state, "b", "ab", number=number)

    def last_heard(self, node: str) -> int:
        return self.now

    def propose(self, records: Sequence[MetadataRecord], done: Any, wall: int) -> None:
        apply(self.uncommitted_state, records)
        self.appointed[-1] += [each for each in records if isinstance(each, LeaderChanged)]

    def live(self, seconds: float, meanwhile: Callable[[], None] = lambda: None) -> list[int]:
        """Ticks; how many leaders were appointed by each that appointed some."""
        self.appointed.clear()
        for _ in range(int(seconds * 10)):
            self.now += 100
            self.appointed.append([])
            self.service.on_tick(self.now, 0)
            meanwhile()
        return [len(each) for each in self.appointed if each]

    def led(self, node: str) -> int:
        return reassignment.count_leaderships(self.uncommitted_state, node)


@pytest.fixture
def controller() -> ControllerHarness:
    fresh = ControllerHarness()
    fresh.live(PREFERRED_ELECTION_MS / 1000)
    return fresh


def test_leaderships_go_back_a_few_at_a_time_and_then_no_more(controller: ControllerHarness) -> None:
    steps = controller.live(7)
    assert controller.led("a") == sum(steps) == PARTITIONS
    assert max(steps) == -(-PARTITIONS // PREFERRED_ELECTION_STEPS)
    assert controller.live(20) == []


def test_who_gives_a_leadership_up_at_once_neither_gets_it_at_once_nor_holds_up_the_others(
    controller: ControllerHarness,
) -> None:
    def give_up() -> None:
        epoch = controller.partitions[0].epoch
        apply(
            controller.uncommitted_state,
            partition_leaders.replace_leader(
                controller.uncommitted_state, "a", ReplaceLeader(topic_id="t", partition=0, epoch=epoch)
            ),
        )

    controller.live(7, give_up)
    assert controller.led("a") == PARTITIONS - 1
    controller.live(20, give_up)
    assert sum(map(len, controller.appointed)) <= 4


def test_who_is_back_in_sync_meanwhile_gets_its_own_back_with_the_others(controller: ControllerHarness) -> None:
    for number in range(PARTITIONS // 2):
        set_isr(controller.uncommitted_state, "b", "b", number=number)
    controller.live(1)
    for number in range(PARTITIONS // 2):
        set_isr(controller.uncommitted_state, "b", "ab", number=number)
    controller.live(6)
    assert controller.led("a") == PARTITIONS


def test_nothing_goes_back_any_more_to_who_is_drained_meanwhile(controller: ControllerHarness) -> None:
    controller.live(1)
    assert 0 < controller.led("a") < PARTITIONS
    apply(controller.uncommitted_state, reassignment.drain_node(controller.uncommitted_state, "a", undo=False))
    assert controller.led("a") == 0
    assert controller.live(20) == []


def test_nothing_goes_back_any_more_to_who_is_gone_meanwhile(controller: ControllerHarness) -> None:
    controller.live(1)
    assert 0 < controller.led("a") < PARTITIONS
    apply(controller.uncommitted_state, partition_leaders.fence_node(controller.uncommitted_state, "a", "gone"))
    assert controller.live(20) == []
    assert controller.led("b") == PARTITIONS
