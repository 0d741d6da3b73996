"""A cluster of release 0.4.0 whose nodes share hosts, and whose file names no voters, under today's code."""

from __future__ import annotations

import json

import pytest

from zbroker.node import config
from zbroker.protocol.messages import ChangeVoters
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster

# The simulator finds a node by its host, so the nodes of a machine spell the host differently.
SEVEN = "hall Hall HALL store Store office Office"
FOUR = "hall Hall store office"


def released_cluster(hosts: str) -> SimulatedCluster:
    """Returns a cluster that has not started, with the default voters of the release."""
    count = len(hosts.split())
    cluster = SimulatedCluster(1, count)
    cluster.voters = tuple(cluster.names[: 5 if count >= 5 else 3])
    for machine, host in zip(cluster.machines.values(), hosts.split(), strict=True):
        machine.host = host
    return cluster


def upgrade(machine: Machine) -> None:
    """Restarts a node with the voters that today's code reads from the file."""
    cluster = machine.cluster
    nodes = {name: f"{each.host}:{5550 + 10 * each.number}" for name, each in cluster.machines.items()}
    file = {"node": machine.name, "data": "data", "cluster": {"name": "plant", "nodes": nodes}}
    machine.stop()
    cluster.run_until(lambda: not machine.is_up, 20, "it stops")
    released = cluster.voters
    cluster.voters = config.loads(json.dumps(file)).cluster.voters
    machine.start()
    cluster.voters = released


@pytest.mark.slow
def test_new_disks_in_a_minority_of_the_voters_form_no_second_cluster() -> None:
    cluster = released_cluster(SEVEN)
    cluster.form()
    cluster_id = cluster.machines["n1"].broker.metadata.cluster_id
    for machine in cluster.machines.values():
        machine.lose_power()
    for name in ("n1", "n4", "n6"):
        cluster.machines[name].replace_disk()
        upgrade(cluster.machines[name])
    cluster.run(3)
    assert [machine.broker.formation.identity for machine in cluster.up] == [None] * 3
    for name in ("n2", "n3", "n5", "n7"):
        upgrade(cluster.machines[name])
    cluster.run_until(lambda: all(each.broker.metadata.cluster_id == cluster_id for each in cluster.up), 40, "all join")


@pytest.mark.slow
def test_nodes_of_both_versions_form_a_cluster_for_a_restore() -> None:
    cluster = released_cluster(FOUR)
    upgrade(cluster.machines["n1"])
    cluster.form(10)


@pytest.mark.slow
def test_a_rolling_upgrade_asks_for_no_voter_and_adds_none() -> None:
    cluster = released_cluster(FOUR)
    cluster.form()
    SimulatedAdmin("admin", cluster).call(ChangeVoters(node="n2", action="remove", request_id="1"))
    for machine in cluster.machines.values():
        upgrade(machine)
        cluster.form()
        cluster.run(3)
        assert [each.code for each in machine.broker.health.findings() if each.unhealthy] == []
        assert sorted(machine.broker.metadata.voters) == ["n1", "n3"]
