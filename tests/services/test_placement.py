"""Where `one_of` services run, on clusters in simulated time whose processes are only names."""

import pytest
from simulation.busy_machines import starve

from zbroker.broker.services.directory import LEASE_MS, SETTLE_MS, STAND_IN_MS
from zbroker.protocol.messages import DrainNode
from zbroker.protocol.peer_messages import DeclaredService, ServiceReport
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster

NODES = ["n1", "n2", "n3"]


def one_of(name, nodes=NODES):
    return DeclaredService(name=name, nodes=nodes, one_of=True, is_shared=True)


class Host:
    """A service starts with its grant, and needs `stop_ms` to end."""

    def __init__(self, process, services):
        self.services = services
        self.is_leaving = False
        self.stop_ms = 500
        self.starts = 0
        self._process = process
        self._until = {}

    @property
    def running(self):
        return sorted(name for name, until in self._until.items() if self._process.now < until + self.stop_ms)

    def report(self):
        return ServiceReport(services=self.services, held=self.running, is_leaving=self.is_leaving)

    def grant(self, names, until):
        self.starts += len(set(names) - set(self.running))
        self._until = {name: min(before, self._process.now) for name, before in self._until.items()}
        self._until |= dict.fromkeys(names, until)

    def on_cluster_ready(self):
        pass

    def waiting(self):
        return {}

    def failing(self):
        return []

    def wrong_file(self):
        return ""


class Plant:
    def __init__(self, files):
        self.cluster = SimulatedCluster(1, 3)
        self.files = files
        self.hosts = {}
        for node in NODES:
            self.start(node)
        self.cluster.run(5)

    def start(self, node):
        machine = self.cluster.machines[node]
        machine.start()
        self.hosts[node] = machine.broker.services.host = Host(machine.process, self.files[node])

    def running(self):
        return {machine.name: self.hosts[machine.name].running for machine in self.cluster.up}

    def copies(self):
        return sorted(name for names in self.running().values() for name in names)

    def controller(self):
        return next(machine.name for machine in self.cluster.up if machine.broker.quorum.is_controller)

    def findings(self, code):
        return {one.subject: one for one in self.cluster.up[0].broker.health.findings() if one.code == code}

    def run_without_overlap(self, seconds):
        for _ in range(int(seconds * 10)):
            self.cluster.run(0.1)
            assert len(self.copies()) == len(set(self.copies()))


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
