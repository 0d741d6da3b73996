"""Logs that the system does not let a node open, or write, while others could go on."""

from __future__ import annotations

import errno

import pytest
from simulation.scenario import Scenario
from support.segments import fill_up

from zbroker.protocol.messages import AlterTopic


@pytest.mark.slow
def test_a_log_that_cannot_be_opened_holds_up_nobody() -> None:
    """As where a node was started as another user once, and files of its data folder are that user's now."""
    scenario = Scenario(replicas=3, min_insync=2)
    node = scenario.cluster.machines["n3"]

    def not_ours(kind: str, path: str) -> None:
        if kind == "make_folder" and path.startswith("topics/"):
            raise OSError(errno.EACCES, "permission denied", path)

    node.disk.hook = not_ours
    topic_id = scenario.admin.create_topic("u", partitions=3, replicas=3, min_insync=2)
    partitions = scenario.invariants.metadata.topics[topic_id].partitions
    assert {each.replicas[0] for each in partitions} == {"n1", "n2", "n3"}
    for number in range(3):
        scenario.topic_id, scenario.place = topic_id, ("u", topic_id, number)
        until = scenario.cluster.now + 3
        while partitions[number].leader is None or scenario.send(partitions[number].leader).outcome != "ok":
            assert scenario.cluster.now < until, partitions[number]
    node.disk.hook = None
    scenario.cluster.run_until(lambda: all(len(each.isr) == 3 for each in partitions), 10, "all are in sync")


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EACCES], ids=errno.errorcode.get)
def test_a_new_leader_with_a_full_disk_is_replaced_at_once(code: int) -> None:
    """Its disk became full while nothing happened in the partition, so that nobody knew before it was appointed."""
    scenario = Scenario(replicas=3, min_insync=2)
    scenario.takes()
    leader, following = scenario.leader, scenario.cluster.machines["n2"]
    assert scenario.state.replicas == [leader.name, "n2", "n3"]

    def refuse(kind: str, path: str) -> None:
        if kind == "write" and path.startswith("topics/"):
            raise OSError(code, "refused", path)

    following.disk.hook = refuse
    leader.stop()
    scenario.cluster.run_until(lambda: not leader.is_up, 10, "it stops")
    leader.start()
    scenario.serves(leader, 5)
    scenario.takes(3)
    assert following.name not in scenario.state.isr
    following.disk.hook = None
    scenario.heal()


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_a_leader_whose_disk_has_no_room_for_metadata_is_replaced(restarts: bool) -> None:
    """Its disk is full to the last byte: it would not hear that it leads, nor that another does."""
    scenario = Scenario(replicas=3, min_insync=2)
    scenario.takes()
    node = scenario.leader
    fill_up(node.disk)
    if restarts:
        node.kill()
        node.start()
    scenario.admin.call(AlterTopic(name="t", settings={"retention": "3d"}))
    scenario.takes(6)
    assert node.name not in scenario.state.isr
    topic_id = scenario.admin.create_topic("u", replicas=3, min_insync=2)
    scenario.place = ("u", topic_id, 0)
    assert scenario.send(scenario.invariants.metadata.topics[topic_id].partitions[0].leader).outcome == "ok"
    scenario.cluster.run(10)
    assert not scenario.invariants.metadata.is_up(node.name)
    node.disk.free_bytes = None
    scenario.cluster.run_until(scenario.in_sync, 10, "it is in sync again")


@pytest.mark.slow
def test_a_restarted_node_with_a_full_disk_does_not_count_as_up() -> None:
    """That one is registered as up, and nobody tells the controller otherwise but a start that it never heard of."""
    scenario = Scenario(replicas=3, min_insync=2)
    node = next(each for each in scenario.followers if each is not scenario.controller)
    fill_up(node.disk)
    for _ in range(2):
        node.kill()
        node.start()
        scenario.takes()
    controller = scenario.controller
    assert controller is not None
    controller.kill()
    scenario.cluster.run(0.5)
    controller.start()
    scenario.cluster.run(8)
    assert scenario.invariants.metadata.nodes[node.name].incarnation < node.broker.settings.incarnation
    assert not scenario.invariants.metadata.is_up(node.name)
