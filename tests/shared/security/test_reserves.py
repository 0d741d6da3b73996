"""The administrators' reserve of each limit that all users share, in simulated time."""

from functools import partial

import pytest
from simulation.scenario import Scenario

from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.health.limit_checks import largest_user
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages as m
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import USER_KEY, SimulatedCluster

LIMIT = 10
ROBOT = m.User(name="robot7", keys=(USER_KEY,), group=("robot7*",), manage=("robot7*",), read=("t",))


def site(monkeypatch, nodes=1):
    monkeypatch.setattr("simulation.scenario.SimulatedCluster", partial(SimulatedCluster, keys=True))
    scenario = Scenario(nodes=nodes)
    scenario.admin.call(m.AlterUsers(users=[ROBOT], version=scenario.admin.call(m.DescribeUsers()).version))
    user = SimulatedAdmin("user", scenario.cluster)
    user.key = USER_KEY
    return scenario, user


def findings(scenario, code="limit_used_up"):
    scenario.cluster.run(2)
    found = scenario.admin.call(m.Metadata(include_findings=True)).findings
    return [each for each in found if each.code == code]


def answers(scenario, client, requests, node):
    """Sends the requests at once, and returns the errors."""
    heard = []
    for request in requests:
        client.request(request, heard.append, patience=2.0, node=node)
    scenario.cluster.run_until(lambda: len(heard) == len(requests), 30, "the answers")
    return [str(each) for each in heard if isinstance(each, ZBrokerError)]


@pytest.mark.slow
@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_requests_at_the_same_time_leave_the_reserve_of_queues_at_any_node(monkeypatch, node):
    monkeypatch.setattr("zbroker.core.metadata.controller.queues.QUEUES_MAX", LIMIT)
    monkeypatch.setattr("zbroker.core.broker.health.limit_usage.QUEUES_MAX", LIMIT)
    scenario, user = site(monkeypatch, nodes=3)
    assert findings(scenario) == []
    errors = answers(scenario, user, [m.DeclareQueue(queue=f"robot7-{n}") for n in range(12)], node)
    assert ["reserved for administrators" in each for each in errors] == [True] * 3
    user.call(m.DeclareQueue(queue="robot7-0", settings={"attempts": 2}))
    (finding,) = findings(scenario)
    assert "100% belong to user 'robot7'" in repr(finding)
    scenario.admin.call(m.DeclareQueue(queue="resize"))
    for number in range(3):
        scenario.admin.call(m.DeleteQueue(queue=f"robot7-{number}"))
    assert findings(scenario) == []


@pytest.mark.slow
def test_partitions_have_a_reserve(monkeypatch):
    scenario, user = site(monkeypatch)
    monkeypatch.setattr("zbroker.core.metadata.controller.partition_limit.MAX_PARTITIONS", 100)
    topics = scenario.admin.call(m.Metadata(include_internal=True)).topics
    left = 90 - sum(len(topic.partitions) for topic in topics)
    user.call(m.CreateTopic(name="robot7-a", settings={"partitions": left}))
    for request in m.CreateTopic(name="robot7-b"), m.AlterTopic(name="robot7-a", settings={"partitions": left + 1}):
        with pytest.raises(ZBrokerError, match="reserved for administrators"):
            user.call(request)
    (finding,) = findings(scenario)
    assert "belong to user 'robot7'" in repr(finding)
    scenario.admin.call(m.CreateTopic(name="photos", settings={"partitions": 10}))


def commit(name):
    return m.CommitOffsets(group=name, offsets=[m.GroupOffset(topic="t", offset=0)])


@pytest.mark.slow
def test_names_of_loads_are_a_finding_before_they_are_refused(monkeypatch):
    monkeypatch.setattr("zbroker.core.groups.coordinator.SHARD_LOADS_MAX", 1)
    monkeypatch.setattr("zbroker.core.broker.coordinator.group_shard.EXPIRE_OFFSETS_MS", 500)
    scenario = Scenario(nodes=1)
    scenario.admin.call(commit("once:t:a.csv"))
    (finding,) = findings(scenario, "loads_filling")
    assert (finding.subject, finding.unhealthy) == ("t", False)
    scenario.admin.call(m.DeleteGroup(group="once:t:a.csv"))
    assert findings(scenario, "loads_filling") == []


def init(name):
    return m.InitProducerId(transactional_id=name, transaction_timeout=1000)


@pytest.mark.parametrize(
    ("limit", "topic", "make"),
    [
        ("zbroker.core.groups.coordinator.SHARD_GROUPS_MAX", "__groups", commit),
        ("zbroker.core.transactions.coordinator.IDS_MAX", "__transactions", init),
    ],
)
def test_groups_and_transactional_ids_have_a_reserve(monkeypatch, limit, topic, make):
    monkeypatch.setattr(limit, LIMIT)
    scenario, user = site(monkeypatch)
    user.call(make("robot7"))
    shards = len(scenario.admin.call(m.Metadata(topics=[topic])).topics[0].partitions)
    names = [
        f"robot7-{n}" for n in range(1000) if partition_of(f"robot7-{n}", shards) == partition_of("robot7", shards)
    ]
    assert answers(scenario, user, [make(name) for name in names[:8]], "n1") == []
    (error,) = answers(scenario, user, [make(names[8])], "n1")
    assert "reserved for administrators" in error
    user.call(make("robot7"))
    (finding,) = findings(scenario)
    assert "100% belong to user 'robot7'" in repr(finding)
    scenario.admin.call(make(names[8]))
    assert len(answers(scenario, scenario.admin, [make(names[9])], "n1")) == 1


def test_a_name_counts_for_the_user_whose_right_fits_it_most_closely():
    users = [m.User(name="all", group=("*",)), ROBOT, m.User(name="boss", admin=True, group=("robot7-1*",))]
    names = [("robot7-1", 1), ("robot7-2", 2), ("mail", 1)]
    assert largest_user(users, "group", names) == "by their names, 75% belong to user 'robot7'"
    assert largest_user(users, "manage", [("mail", 1)]) == "administrators have made them"
