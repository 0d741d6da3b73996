"""Disks that do not answer any more, and fail nothing: others lead, and nothing that was acknowledged is lost."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.health.disk_stalls import WatchedStorage
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import Recover, Write
from zbroker.testing.simulator.cluster import Machine

BORNE = 10.0
"""Seconds for which a node bears with its disk."""
SOON = BORNE + 4.0
"""Seconds within which others lead: the controller may have to be elected, and to notice a silence."""


def control(scenario: Scenario, machine: Machine, *, wanted: bool) -> None:
    """Has a machine be the controller, or another one."""
    while (scenario.controller is machine) != wanted:
        controller = scenario.controller
        if controller is not None and controller.process is not None:
            controller.broker.quorum.transfer_leadership(controller.process.now)
        scenario.cluster.run(1)


@pytest.mark.parametrize("controls", [True, False])
@pytest.mark.slow
def test_others_lead_for_a_node_whose_disk_stalls(controls: bool) -> None:
    scenario = Scenario()
    leader = scenario.leader
    control(scenario, leader, wanted=controls)
    scenario.takes()
    leader.stall_disk()
    waiting = scenario.prober.produce(leader.name, scenario.place, "all")
    scenario.prober.wake_soon()
    scenario.another_leads(leader, SOON)
    assert leader.name not in scenario.state.isr
    scenario.takes(2)
    assert scenario.controller is not leader
    assert leader.broker.disk_stalls.seconds >= BORNE
    scenario.cluster.run(60)  # it does not come back by itself, and disturbs nobody
    version = scenario.state.version
    leader.release_disk()
    scenario.cluster.run_until(scenario.in_sync, 10, "it is in sync again")
    assert scenario.state.version > version
    assert leader.broker.disk_stalls.seconds == 0
    assert waiting.outcome == "unknown"
    scenario.heal()


@pytest.mark.slow
def test_a_follower_whose_disk_stalls_holds_records_up_for_no_longer_than_it_may_lag() -> None:
    scenario = Scenario()
    follower = scenario.followers[0]
    control(scenario, follower, wanted=False)
    follower.stall_disk()
    scenario.takes(3)
    assert follower.name not in scenario.state.isr
    scenario.heal()


@pytest.mark.slow
def test_a_new_leader_does_not_wait_for_a_follower_whose_disk_stalls() -> None:
    """Such a follower acknowledges nothing, the beginning of the epoch included; and nobody writes."""
    scenario = Scenario(nodes=5, voters=5)
    leader, follower = scenario.leader, scenario.followers[1]
    control(scenario, follower, wanted=False)
    control(scenario, leader, wanted=False)
    scenario.takes()  # so the follower has files, and has to save the new epoch
    follower.stall_disk()
    leader.kill()
    scenario.another_leads(leader)
    scenario.cluster.run_until(lambda: scenario.end() >= 0, 4, "the new leader knows what is committed")
    scenario.heal()


@pytest.mark.slow
def test_where_all_disks_stall_everything_goes_on_once_they_answer() -> None:
    scenario = Scenario()
    scenario.takes()
    for machine in scenario.cluster.up:
        machine.stall_disk()
    sent = scenario.prober.produce(scenario.leader.name, scenario.place, "all")
    scenario.prober.wake_soon()
    scenario.cluster.run(40)
    assert sent.outcome == "unknown"
    for machine in scenario.cluster.up:
        machine.release_disk()
    scenario.takes(5)
    scenario.cluster.run_until(scenario.in_sync, 10, "all are in sync again")
    scenario.heal()


@pytest.mark.slow
def test_a_single_node_goes_on_as_it_was() -> None:
    scenario = Scenario(nodes=1)
    scenario.takes()
    epoch = scenario.state.epoch
    scenario.leader.stall_disk()
    scenario.cluster.run(30)
    assert scenario.leader.broker.disk_stalls.seconds >= 29 - BORNE
    scenario.leader.release_disk()
    scenario.takes(1)
    assert scenario.state.epoch == epoch
    scenario.heal()


def test_what_the_cache_takes_is_no_sign_that_the_disk_answers() -> None:
    held: list[StorageRequest] = []
    storage = WatchedStorage(SimpleNamespace(submit=held.append))
    flushed, cached = write(flush=[0]), write(flush=[])
    storage.submit(flushed)
    for now in range(0, 5000, 100):
        storage.submit(cached)
        storage.on_done(cached)
        storage.on_tick(now)
    assert storage.silence > 4000
    storage.on_done(flushed)
    storage.on_tick(5000)
    assert storage.silence == 0


def test_a_write_that_waits_while_thousands_of_logs_are_opened_is_no_sign_of_a_disk_that_hangs() -> None:
    storage = WatchedStorage(SimpleNamespace(submit=lambda _: None))
    logs = [Recover(owner="t", lane="write", settings=LogSettings()) for _ in range(200)]
    for log in logs:
        storage.submit(log)
    storage.submit(write(flush=[0]))
    for now, log in enumerate(logs):
        storage.on_tick(100 * now)
        assert storage.silence <= 100
        storage.on_done(log)
    for now in range(20_000, 25_000, 100):
        storage.on_tick(now)
    assert storage.silence > 4000


def write(flush: list[int]) -> Write:
    return Write(
        owner="topics/t/0", lane="write", base=0, position=0, buffers=[b"x"], create=False,
        flushed=-1, epochs=None, flush=flush, flush_folder=False,
    )  # fmt: skip
