"""Clusters grow and shrink by the admin client's own operations, in simulated time, with and without faults."""

import contextlib

import pytest
from simulation.faults import PROFILES
from simulation.invariants import Invariants
from simulation.run import Simulation
from simulation.scenario import Scenario
from support.seeds import seeds

from zbroker.client.admin import move_operations, overview_operations
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.protocol import messages
from zbroker.shared.topics import GROUPS_TOPIC
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History

pytestmark = pytest.mark.slow


def perform(admin, operation):
    """Runs an operation of `Admin` through a simulated client, and returns its result."""
    outcomes = None
    while True:
        try:
            requests = operation.send(outcomes)
        except StopIteration as end:
            return end.value
        outcomes = answer(admin, requests)


def answer(admin, requests):
    cluster, found = admin.cluster, {}
    cluster.run(max((request.delay for request in requests), default=0))
    for at, request in enumerate(requests):
        serving = [machine.name for machine in cluster.serving] or cluster.names
        node = cluster.machine_at(request.target).name if request.target else admin.rng.choice(serving)
        patience = 0 if request.attempts else 1
        admin.request(request.message, lambda outcome, at=at: found.update({at: outcome}), patience=patience, node=node)
    cluster.run_until(lambda: len(found) == len(requests), 60, "answers")
    return [found[at] for at in range(len(requests))]


class Resizing(Simulation):
    """Topics begin on three of five nodes. Under faults, an operator rebalances, removes a node, and cancels both."""

    def _make_topic(self, name, **settings):
        self._drain_new_nodes(undo=False)
        super()._make_topic(name, **settings)

    def _drain_new_nodes(self, undo):
        for node in ("n4", "n5"):
            self.admin.call(messages.DrainNode(node=node, undo=undo))

    def _run_with_faults(self):
        self.leaving = self.rng.choice(self.cluster.names)
        # A second machine with the name of a removed node would join the cluster, and clients do not know it.
        staying = [voter for voter in self.cluster.voters if voter != self.leaving]
        start_twin = self.cluster.start_duplicate_node
        self.cluster.start_duplicate_node = lambda node: start_twin(node if node in staying else staying[0])
        self.cluster.run(1)
        self._drain_new_nodes(undo=True)
        assert perform(self.admin, move_operations.rebalance(False)).partitions
        self.faults.begin()
        until = self.cluster.now + self.seconds
        while self.cluster.now < until:
            node = self.rng.choice((None, self.leaving))
            with contextlib.suppress(ZBrokerError):
                start = move_operations.remove_node(node, False) if node else move_operations.rebalance(False)
                perform(self.admin, start)
                self.faults.strike(self.rng.choice(list(self.cluster.machines.values())))
                if self.rng.random() < 0.6:
                    perform(self.admin, move_operations.cancel_moves(node))
            self.cluster.run(self.rng.uniform(0.05, 1))
        self.faults.end()

    def _heal(self):
        cluster = self.cluster
        until = cluster.now + 60
        refusal = None
        while self.leaving in self.invariants.metadata.nodes:
            assert cluster.now < until, f"the removal does not end: {refusal}"
            cluster.heal()
            cluster.run(1)
            try:
                if not self.invariants.metadata.leaving:
                    perform(self.admin, move_operations.remove_node(self.leaving, False))
            except ZBrokerError as error:
                refusal = error
        removed = cluster.machines[self.leaving]
        removed.kill()
        removed.start = lambda: None
        cluster.names.remove(self.leaving)
        super()._heal()

    def _is_whole(self, machine):
        return machine.name == self.leaving or super()._is_whole(machine)


@pytest.mark.parametrize("seed", seeds(40))
def test_growth_and_removal_under_faults(seed):
    simulation = Resizing(seed, PROFILES["moves"], nodes=5, group=True, fleet=False)
    result = simulation.run()
    assert result.problems == [], result.place
    assert len(simulation.invariants.metadata.nodes) == 4


def with_records(nodes, **settings):
    scenario = Scenario(nodes=nodes, **settings)
    scenario.admin.call(messages.FindCoordinator(group="g"))
    scenario.takes()
    return scenario


def remove(scenario, node, dry_run=False):
    return perform(scenario.admin, move_operations.remove_node(node, dry_run))


def wait_until_removed(scenario):
    scenario.cluster.run_until(lambda: not scenario.invariants.metadata.leaving, 30, "the removals end")
    scenario.takes()
    acknowledged = {send.value for send in scenario.history.sends if send.outcome == "ok"}
    assert acknowledged <= set(scenario.values())


def lose(scenario, *machines):
    for machine in machines:
        machine.lose_power()
    scenario.cluster.run(5)


def test_the_next_controller_finishes_a_removal():
    scenario = with_records(4)
    controller = scenario.controller
    node = next(name for name in ("n1", "n2") if name != controller.name)
    remove(scenario, node)
    assert scenario.invariants.metadata.leaving == (node,)
    lose(scenario, controller)
    controller.start()
    wait_until_removed(scenario)
    assert set(scenario.invariants.metadata.voters) == set(scenario.cluster.names) - {node}


@pytest.mark.parametrize(("nodes", "voters"), [(2, 1), (3, 3), (4, 3)])
def test_the_controller_removes_itself_and_stops(nodes, voters):
    scenario = with_records(nodes, voters=voters, replicas=nodes - 1)
    controller = scenario.controller
    plan = remove(scenario, controller.name)
    wait_until_removed(scenario)
    state = scenario.invariants.metadata
    assert sorted(state.voters) == sorted(state.nodes) == list(plan.voters)
    assert state.topic_by_name(GROUPS_TOPIC).settings.replicas == nodes - 1
    scenario.cluster.run_until(lambda: not controller.is_up, 20, "it stops")
    assert "was removed from the cluster" in str(controller.error)
    with pytest.raises(InvalidRequest, match="there is no node"):
        remove(scenario, controller.name)


def test_a_dead_leader_is_removed_from_a_partition_that_cannot_commit():
    scenario = with_records(4, replicas=2, min_insync=2)
    dead = scenario.leader
    lose(scenario, dead)
    with pytest.raises(InvalidRequest, match=f"zbroker cluster remove {dead.name}"):
        perform(scenario.admin, move_operations.rebalance(False))
    plan = remove(scenario, dead.name)
    assert plan.size > 0
    wait_until_removed(scenario)


def test_two_dead_nodes_of_one_partition_are_removed():
    scenario = with_records(5, voters=5)
    first, second = scenario.followers
    lose(scenario, first, second)
    remove(scenario, first.name)
    assert perform(scenario.admin, move_operations.moves()).waiting_for == {second.name: "is down"}
    with pytest.raises(InvalidRequest, match=f"{first.name} is being removed"):
        scenario.admin.call(messages.ReassignPartitions(name="t", partition=0, nodes=scenario.state.replicas[:3]))
    scenario.admin.create_topic("new", replicas=4)
    assert first.name not in scenario.invariants.metadata.topic_by_name("new").partitions[0].replicas
    scenario.admin.delete_topic("new")
    remove(scenario, second.name)
    wait_until_removed(scenario)
    assert len(scenario.invariants.metadata.voters) == 3


def test_a_dead_node_with_the_only_copy_is_refused_until_it_is_back():
    scenario = with_records(4, replicas=1)
    dead = scenario.leader
    lose(scenario, dead)
    with pytest.raises(InvalidRequest, match="only copy"):
        remove(scenario, dead.name)
    dead.start()
    scenario.takes()
    remove(scenario, dead.name)
    wait_until_removed(scenario)


def test_a_cancel_gives_internal_topics_their_third_replica_back():
    scenario = with_records(3, replicas=2)
    (spare,) = (each for each in scenario.cluster.up if each.name not in scenario.state.replicas)
    spare.disk_slowness = 50
    node = scenario.leader.name
    remove(scenario, node)
    perform(scenario.admin, move_operations.cancel_moves(node))
    scenario.heal()
    groups = scenario.invariants.metadata.topic_by_name(GROUPS_TOPIC)
    scenario.cluster.run_until(lambda: groups.settings.replicas == 3, 20, "the setting is back")
    scenario.cluster.run_until(lambda: all(len(each.isr) == 3 for each in groups.partitions), 20, "three replicas")
    assert len(scenario.invariants.metadata.voters) == 3


def test_a_cancel_without_moves_changes_nothing():
    scenario = with_records(4)
    before = dict(scenario.invariants.metadata.placements)
    for node in (None, "n1"):
        perform(scenario.admin, move_operations.cancel_moves(node))
    with pytest.raises(InvalidRequest, match="there is no node 'n9'"):
        perform(scenario.admin, move_operations.cancel_moves("n9"))
    assert scenario.invariants.metadata.placements == before


def test_the_overview_has_the_bytes_that_moves_have_left():
    scenario = with_records(3, replicas=2)
    (spare,) = (each for each in scenario.cluster.up if each.name not in scenario.state.replicas)
    spare.disk_slowness = 500
    remove(scenario, scenario.leader.name)
    left = perform(scenario.admin, move_operations.moves()).bytes_left
    assert perform(scenario.admin, overview_operations.overview(groups=False)).moves.bytes_left == left > 0


def test_a_plan_is_sent_in_parts(monkeypatch):
    monkeypatch.setattr("zbroker.client.network.request_size.LIST_BYTES_MAX", 700)
    scenario = with_records(3, replicas=2)
    scenario.admin.create_topic("wide", replicas=2, partitions=18)
    assert remove(scenario, "n3").partitions >= 18
    wait_until_removed(scenario)


def test_looking_at_a_plan_changes_nothing():
    scenario = with_records(4)
    before = dict(scenario.invariants.metadata.placements)
    assert remove(scenario, scenario.leader.name, dry_run=True).partitions
    assert scenario.invariants.metadata.placements == before


@pytest.mark.parametrize("is_killed", [False, True], ids=["calm", "the first node is killed during the copy"])
def test_a_topic_of_one_node_survives_that_node_after_the_cluster_has_grown(is_killed):
    cluster = SimulatedCluster(1, 3, voters=["n1"], observer=(invariants := Invariants()))
    cluster.start("n1")
    cluster.run_until(lambda: cluster.serving, 10, "the first node serves")
    admin = SimulatedAdmin("admin", cluster)
    topic_id = admin.create_topic("t")
    history = History()
    producer = SimulatedProducer("p", cluster, history, {"t": 1})

    def topic():
        return invariants.metadata.topics[topic_id]

    cluster.run(2)
    cluster.start()
    cluster.run_until(lambda: topic().partitions[0].target, 20, "the copy begins")
    if is_killed:
        cluster.machines["n1"].lose_power()
        cluster.start()
    cluster.run_until(lambda: len(topic().partitions[0].isr) == 3 and topic().settings.min_insync == 2, 60, "copied")
    for node in ("n2", "n3"):
        admin.call(messages.ChangeVoters(node=node, action="add"))
    producer.stop()
    cluster.machines["n1"].lose_power()
    cluster.run_until(lambda: topic().partitions[0].leader in ("n2", "n3"), 20, "another node leads")
    reader_history = History()
    SimulatedConsumer("reader", cluster, reader_history, ("t",))
    cluster.run(10)
    acknowledged = {send.value for send in history.sends if send.outcome == "ok"}
    assert acknowledged
    assert acknowledged <= {value for poll in reader_history.polls for _, value in poll.records}
