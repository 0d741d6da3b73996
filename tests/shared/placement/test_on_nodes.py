"""Sizes and full disks reach the planner, and the racks' verdicts reach the client."""

import pytest
from simulation.scenario import Scenario
from support.segments import fill_up

from zbroker import InvalidRequest, Producer
from zbroker.client.admin import operations
from zbroker.client.admin.disk_usage import disk_usage
from zbroker.protocol.messages import CreateTopic
from zbroker.testing.nodes import ClusterProcesses


@pytest.mark.slow
@pytest.mark.parametrize("number", range(3))
def test_a_full_disk_gets_no_new_partitions(number):
    scenario = Scenario(replicas=3, min_insync=2)
    machines = list(scenario.cluster.machines.values())
    fill_up(machines[number].disk)

    def is_known(machine):
        return any(each.code == "disk_full" for each in machine.broker.health.findings())

    scenario.cluster.run_until(lambda: scenario.send() and all(map(is_known, machines)), 20, "the disk is full")
    reply = scenario.admin.call(CreateTopic(name="u", settings={"partitions": 6, "replicas": 2}, request_id="u"))
    assert not any(machines[number].name in each.replicas for each in reply.topic.partitions)


@pytest.mark.processes
def test_admin_learns_of_racks_and_has_copies_refused_that_do_not_fit(tmp_path, monkeypatch):
    def with_full_disks(*answers):
        usage = disk_usage(*answers)
        usage.free = dict.fromkeys(usage.free, 0)
        return usage

    monkeypatch.setattr(operations, "disk_usage", with_full_disks)
    racks = {"node1": "hall", "node2": "hall", "node3": "office"}
    with ClusterProcesses(tmp_path, racks=racks, session_timeout="5s") as cluster:
        admin = cluster.admin
        admin.create_topic("t", partitions=1, replicas=1)
        cluster.wait_until_healed()
        assert [rack for rack, why in admin.cluster().rack_losses if not why] == ["office"]
        with Producer(cluster.servers) as producer:
            producer.send("t", "record")
        with pytest.raises(InvalidRequest, match="node3 has room for 0"):
            admin.move_partitions("t", to=["node3"])
        with pytest.raises(InvalidRequest, match="node2 has room for 0"):
            admin.alter_topic("t", replicas=2)
