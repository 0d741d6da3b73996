"""What the admin client makes of the nodes' answers: refusals, progress, and what only a leaving node has."""

import pytest
from msgspec.structs import replace

from zbroker import NodeShare, ServiceDescription
from zbroker.client.admin import move_plans
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages

GB = 10**9


def survey(*partitions, dead="", **answers):
    """Returns the nodes a, b and c, with partitions of 10 GB. `answers` has further fields of a node's status."""
    nodes = [messages.Node(name=name, host=f"{name}.lan", port=5550, alive=name not in dead) for name in "abc"]
    settings = {"replicas": "2", "min_insync": "1"}
    topic = messages.Topic(name="t", topic_id="t", partitions=list(partitions), settings=settings)
    statuses = {}
    for name in sorted(set("abc") - set(dead)):
        sizes = {"t": [(each.partition, 10 * GB) for each in partitions if name in each.isr]}
        statuses[name] = messages.StatusReply(node=name, **{"sizes": sizes, **answers.get(name, {})})
    return move_plans.Survey(messages.MetadataReply(nodes=nodes, topics=[topic]), statuses, ["a"])


RESTING = messages.Partition(partition=0, leader="a", replicas=list("ab"), isr=list("ab"))
MOVING = messages.Partition(partition=1, leader="a", replicas=list("abc"), isr=list("ab"), target=list("ac"))


def test_a_plan_shows_each_share_before_and_after():
    found = survey(RESTING, c={"disk_free": 18 * GB})
    plan = move_plans.describe_plan(found, move_plans.plan_moves(found, "b"))
    assert (plan.partitions, plan.size) == (1, 10 * GB)
    assert plan.before["b"] == plan.after["c"] == NodeShare(1, 0, 10 * GB)
    assert plan.after["b"] == NodeShare()


@pytest.mark.parametrize(("partitions", "free"), [([RESTING], 9), ([RESTING, MOVING], 18)])
def test_a_removal_must_fit_beside_the_running_moves(partitions, free):
    with pytest.raises(InvalidRequest, match=r"\bc\b"):
        move_plans.plan_moves(survey(*partitions, c={"disk_free": free * GB}), "b")


def test_a_dead_node_may_have_the_only_copy_of_damaged_records():
    logs = {"t": [messages.PartitionStats(partition=0, damaged=[(3, 5)])]}
    with pytest.raises(InvalidRequest, match="only copy of records of t/0 that are damaged on a"):
        move_plans.plan_moves(survey(RESTING, dead="b", a={"logs": logs}), "b")


def test_progress_counts_what_is_copied_and_names_a_full_disk():
    found = survey(RESTING, MOVING, c={"sizes": {"t": [(1, 4 * GB)]}, "disk_full": True})
    progress = move_plans.describe_progress(found)
    assert (progress.partitions, progress.bytes_left, progress.waiting_for) == (1, 6 * GB, {"c": "has a full disk"})


def test_only_services_and_addresses_that_no_other_node_has_are_named():
    shared = ("192.168.1.10", 1883)
    found = survey()
    found.mqtt = {"a": [shared], "b": [shared, ("0.0.0.0", 8883)]}
    assert move_plans.sole_mqtt_addresses(found, "c") is None
    assert move_plans.sole_mqtt_addresses(found, "b") == ("b.lan:8883",)
    copies = [ServiceDescription(name, node, "running") for name, node in [("web", "a"), ("web", "b"), ("scale", "b")]]
    assert move_plans.sole_services(found, copies, "b") == ("scale",)


@pytest.mark.parametrize(("free", "named"), [(9, ("c",)), (100, ())])
def test_a_rebalance_names_a_node_whose_share_does_not_fit(free, named):
    found = survey(RESTING, replace(RESTING, partition=1), c={"disk_free": free * GB})
    assert move_plans.short_of_space(found, move_plans.plan_moves(found, None)) == named


def test_progress_names_a_dead_voter_that_holds_up_the_last_step():
    found = survey(dead="a")
    found.nodes["b"].leaving = True
    assert move_plans.describe_progress(found).waiting_for == {"a": "is down"}


def test_progress_names_a_leader_whose_damage_stops_the_copy():
    logs = {"t": [messages.PartitionStats(partition=1, damaged=[(3, 5)])]}
    assert move_plans.describe_progress(survey(RESTING, MOVING, a={"logs": logs})).waiting_for == {}
    found = survey(RESTING, replace(MOVING, isr=["a"]), a={"logs": logs})
    assert move_plans.describe_progress(found).waiting_for == {"a": "has damaged records"}
