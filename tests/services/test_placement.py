"""Where `one_of` services run, on clusters in simulated time whose processes are only names."""

import pytest
from services.simulated_plant import NODES, Host, Plant, one_of
from simulation.busy_machines import starve

from zbroker.core.broker.services.directory import JOIN_MS, SETTLE_MS, STAND_IN_MS
from zbroker.core.broker.services.lease import LEASE_MS, Lease
from zbroker.core.broker.services.placement import NEXT_TRY_MS, avoid_failures
from zbroker.core.metadata.raft import snapshot_file
from zbroker.protocol.messages import DrainNode, StartService, StopService
from zbroker.protocol.peer_messages import DeclaredService
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster


@pytest.fixture
def plant():
    return Plant({node: [one_of("a"), one_of("b"), one_of("c")] for node in NODES})


@pytest.mark.slow
def test_the_services_of_a_dead_controller_move_and_no_other_restarts(plant):
    before = plant.running()
    assert [len(names) for names in before.values()] == [1, 1, 1]
    dead = plant.controller()
    plant.cluster.machines[dead].lose_power()
    plant.cluster.run_until(lambda: plant.copies() == ["a", "b", "c"], 4, "the fail-over")
    assert all(set(before[node]) <= set(names) for node, names in plant.running().items())
    assert sum(host.starts for host in plant.hosts.values()) == 4

    plant.start(dead)
    plant.run_without_overlap(SETTLE_MS / 1000 - 1)
    assert plant.running()[dead] == []
    plant.run_without_overlap(8)
    assert [len(names) for names in plant.running().values()] == [1, 1, 1]


def test_a_node_that_is_fenced_for_a_moment_keeps_its_services(plant):
    before = plant.running()
    node = next(node for node in NODES if node != plant.controller())
    metadata = plant.cluster.machines[plant.controller()].broker.metadata
    plant.cluster.machines[node].freeze()
    plant.cluster.run_until(lambda: node in metadata.fenced, 3, "the fencing")
    plant.cluster.run(0.5)
    plant.cluster.machines[node].thaw()
    plant.run_without_overlap(5)
    assert plant.running() == before


@pytest.mark.parametrize("is_controller", [True, False])
def test_a_node_that_is_cut_off_stops_its_services_when_the_lease_ends(plant, is_controller):
    cut = next(node for node in NODES if (node == plant.controller()) is is_controller)
    plant.cluster.isolate(cut)
    plant.cluster.run(5)
    assert len(plant.copies()) == 4
    plant.cluster.run(LEASE_MS / 1000 - 3)
    assert plant.running()[cut] == []
    assert plant.copies() == ["a", "b", "c"]


def test_a_drained_node_ends_its_service_before_another_node_starts_it(plant):
    plant.hosts["n2"].stop_ms = 4000
    SimulatedAdmin("admin", plant.cluster).call(DrainNode(node="n2", request_id="1"))
    plant.run_without_overlap(6)
    assert (plant.running()["n2"], plant.copies()) == ([], ["a", "b", "c"])


@pytest.mark.slow
def test_files_that_differ_are_named_and_each_service_runs_once():
    files = {"n1": [one_of("a", ["n2"]), one_of("b")], "n2": [one_of("a", ["n1"])], "n3": []}
    plant = Plant(files)
    assert plant.copies() == ["b"]
    plant.cluster.run(STAND_IN_MS / 1000)
    assert plant.copies() == ["a", "b"]
    found = plant.findings("services_differ")
    assert "left out on n2 and n3" in found["b"].sentence
    assert "one_of [n1]" in found["a"].sentence


def test_a_service_whose_nodes_are_down_is_a_finding():
    shared = [one_of("a", ["n3"]), DeclaredService(name="nightly", nodes=["n3"], is_shared=True, is_scheduled=True)]
    own = DeclaredService(name="camera", nodes=["n3"])
    plant = Plant({"n1": shared, "n2": shared, "n3": [*shared, own]})
    plant.cluster.run(7)
    assert plant.findings("service_not_running") == plant.findings("services_differ") == {}
    plant.cluster.machines["n3"].lose_power()
    plant.cluster.run(10)
    found = plant.findings("service_not_running")
    assert {name: one.unhealthy for name, one in found.items()} == {"a": True, "camera": True, "nightly": False}
    assert plant.copies() == []
    plant.start("n3")
    plant.cluster.run(5)
    assert plant.findings("service_not_running") == {}


def test_a_node_that_waits_for_its_services_leads_nothing(plant):
    SimulatedAdmin("admin", plant.cluster).create_topic("t", partitions=3)
    partitions = plant.cluster.machines["n1"].broker.metadata.topic_by_name("t").partitions
    assert "n2" in [one.leader for one in partitions]
    plant.hosts["n2"].is_leaving = True
    plant.cluster.run(2)
    for _ in range(120):
        plant.cluster.run(0.1)
        partitions = plant.cluster.machines["n1"].broker.metadata.topic_by_name("t").partitions
        assert "n2" not in [one.leader for one in partitions]


def test_services_stay_where_they_are_while_all_machines_are_busy(plant):
    before = plant.running()
    for machine in plant.cluster.up:
        starve(machine, pause=8, seconds=60)
    plant.run_without_overlap(70)
    assert plant.running() == before
    assert [host.starts for host in plant.hosts.values()] == [1, 1, 1]


def test_services_keep_running_while_all_disks_stall(plant):
    before = plant.running()
    for machine in plant.cluster.up:
        machine.stall_disk()
    plant.cluster.run(15)
    assert plant.running() == before


@pytest.mark.parametrize("is_controller", [True, False])
def test_a_node_that_resumes_does_not_start_a_service_that_has_moved(plant, is_controller):
    node = next(node for node in NODES if (node == plant.controller()) is is_controller)
    plant.cluster.machines[node].freeze()
    plant.cluster.run(12)
    plant.cluster.machines[node].thaw()
    plant.run_without_overlap(2)
    assert plant.hosts[node].starts == 1


def test_grants_that_have_waited_in_a_socket_add_nothing():
    lease = Lease()
    lease.on_confirmed(1000)
    lease.on_grant(["a"], 1100, allowance=0)
    lease.on_grant(["a", "b"], 9000, allowance=0)
    lease.on_grant(["a", "b"], 9001, allowance=0)
    assert (lease.services, lease.start_until, lease.until) == (["a"], 3000, 11_100)


def test_a_failing_service_tries_each_node_once_and_is_reported_until_it_has_run_for_a_while():
    plant = Plant({node: [one_of("a")] for node in NODES})
    plant.broken["n1"].add("a")
    plant.broken["n2"].add("a")
    plant.run_without_overlap(4)
    assert plant.running() == {"n1": [], "n2": [], "n3": ["a"]}
    assert list(plant.findings("service_failing")) == ["a@n1", "a@n2"]
    plant.hosts["n3"].head_start = 300_000
    plant.cluster.run(2)
    assert plant.findings("service_failing") == {}
    plant.broken["n3"].add("a")
    plant.cluster.run(3)
    assert [node for node in NODES if plant.hosts[node].wanted] == ["n3"]


@pytest.mark.parametrize(
    ("outcomes", "current", "stayed_ms", "expected"),
    [
        (("failed", None, None), "n2", 0, ["n2", "n3"]),
        (("failed", "failed", "failed"), "n2", NEXT_TRY_MS, ["n2"]),
        (("failed", "failed", "failing"), "n3", NEXT_TRY_MS - 1, ["n3"]),
        (("failed", "failed", "failing"), "n3", NEXT_TRY_MS, ["n1"]),
        (("failed", "failed", None), "gone", 0, ["n3"]),
        (("failed", "failed", "failed"), "gone", 0, NODES),
    ],
)
def test_a_node_where_a_service_has_failed_is_the_last_choice(outcomes, current, stayed_ms, expected):
    assert avoid_failures(dict(zip(NODES, outcomes, strict=True)), current, stayed_ms) == expected


def test_a_stop_lasts_through_a_power_cut_and_raises_no_finding(plant):
    admin = SimulatedAdmin("admin", plant.cluster)
    admin.call(StopService(name="a"))
    plant.cluster.run(1)
    snapshot = snapshot_file.encode(plant.cluster.up[0].broker.metadata, 1, 1)
    assert snapshot_file.decode(snapshot, "").state.stopped_services == ("a",)
    for machine in plant.cluster.up:
        machine.lose_power()
    plant.start("n1")
    plant.cluster.run_until(lambda: plant.hosts["n1"].stopped is not None, JOIN_MS / 1000 + 1, "the node's own log")
    assert plant.hosts["n1"].stopped == ("a",)
    plant.start("n2")
    plant.cluster.run_until(lambda: plant.copies() == ["b", "c"], 60, "the other services")
    plant.cluster.run(7)
    assert plant.findings("service_not_running") == {}
    admin.call(StartService(name="a"))
    plant.cluster.run_until(lambda: plant.copies() == ["a", "b", "c"], 2, "the start")


def test_a_node_that_was_down_learns_of_a_stop_before_it_starts_anything(plant):
    plant.cluster.machines["n3"].kill()
    SimulatedAdmin("admin", plant.cluster).call(StopService(name="a"))
    plant.start("n3")
    plant.cluster.run_until(lambda: plant.hosts["n3"].stopped is not None, 4, "the registration")
    assert plant.hosts["n3"].stopped == ("a",)


def test_a_node_that_has_never_joined_a_cluster_lets_its_services_run():
    cluster = SimulatedCluster(1, 3)
    machine = cluster.machines["n1"]
    machine.start()
    host = machine.broker.services.host = Host(machine.process, [], set(), lambda _name: None)
    cluster.run(JOIN_MS / 1000 + 1)
    assert host.stopped == ()


def test_a_node_that_is_cut_off_does_not_say_that_the_others_services_run_nowhere(plant):
    plant.cluster.isolate("n1")
    plant.cluster.run(LEASE_MS / 1000 + 8)
    assert plant.copies() == ["a", "b", "c"]
    assert plant.findings("no_controller")
    assert plant.findings("service_not_running") == {}
