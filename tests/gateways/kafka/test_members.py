"""Static members, members that an administrator removes, and those with many topics."""

import pytest
from support.patience import PATIENCE

from zbroker.core.groups.classic import generation_of
from zbroker.gateways.kafka.classic_group import ClassicGroup, Join
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.protocol.messages import GroupMember
from zbroker.testing.nodes import wait_for


def join(group, new_id, now, instance=None, member_id=""):
    answers = []
    fields = {"protocol_type": "c", "protocols": {"x": b""}, "session_timeout": 60, "rebalance_timeout": 3}
    group.join(Join(member_id=member_id, instance_id=instance, version=3, **fields), new_id, answers.append, now)
    return answers


@pytest.mark.parametrize(("instance", "members"), [("a", ["away", "new"]), (None, ["new"])])
def test_a_static_member_outlasts_a_rebalance_until_its_session_ends(instance, members):
    group = ClassicGroup()
    join(group, "away", 0.0, instance)
    group.on_tick(1.0)
    group.sync(group.members["away"], {}, list, 1.0)
    answers = join(group, "new", 2.0)
    group.on_tick(4.9)
    assert answers == []
    group.on_tick(5.0)
    assert (answers[0]["leader"], [each["member_id"] for each in answers[0]["members"]]) == ("new", members)
    group.sync(group.members["new"], {}, list, 5.0)
    group.on_tick(60.0)
    assert (group.state, list(group.members)) == ("Stable", members)
    group.on_tick(62.0)
    assert list(group.members) == ["new"]


@pytest.mark.parametrize("instance", ["", "a"])
@pytest.mark.parametrize(("is_heard", "ends"), [(False, 10.0), (True, 300.0)])
def test_a_rebalance_waits_for_the_members_of_the_former_gateway(instance, is_heard, ends):
    group = ClassicGroup()
    group.take_over(7, {"former": instance, "": ""}, 0.0)
    answers = join(group, "new", 1.0)
    if is_heard:
        group.heartbeat("former", instance or None, 7, ends - 1)
    group.on_tick(ends - 0.1)
    assert answers == []
    group.on_tick(ends)
    assert (answers[0]["generation_id"], [each["member_id"] for each in answers[0]["members"]]) == (8, ["new"])


def taken_over():
    group = ClassicGroup()
    group.take_over(7, {"a": "", "b": "pod"}, 0.0)
    return group


def test_a_stable_group_goes_on_at_the_next_gateway_until_a_member_is_silent():
    group = taken_over()
    group.heartbeat("a", None, 7, 1.0)
    group.heartbeat("b", "pod", 7, 1.0)
    group.heartbeat("a", None, 7, 45.0)
    group.on_tick(45.9)
    assert (group.state, group.generation, list(group.members)) == ("Stable", 7, ["a", "b"])
    group.on_tick(46.0)
    assert (group.state, list(group.members)) == ("PreparingRebalance", ["a"])


def test_a_member_that_never_reaches_the_next_gateway_causes_a_rebalance():
    group = taken_over()
    group.heartbeat("a", None, 7, 1.0)
    group.on_tick(10.0)
    assert (group.state, list(group.members)) == ("PreparingRebalance", ["a"])


def test_a_group_keeps_its_protocol_type_at_the_next_gateway():
    group = ClassicGroup()
    group.take_over(7, {"a": ""}, 0.0, "connect")
    with pytest.raises(KafkaError) as refusal:
        join(group, "new", 1.0)
    assert (refusal.value.code, group.protocol_type) == (Code.INCONSISTENT_GROUP_PROTOCOL, "connect")


def test_a_rebalance_goes_on_at_the_next_gateway():
    group = ClassicGroup()
    kept = generation_of([GroupMember(member_id="a", member_epoch=7, state="waiting")])
    group.take_over(kept.generation, kept.members, 0.0)
    assert (group.state, list(group.members)) == ("PreparingRebalance", ["a"])


@pytest.mark.parametrize("event", ["join", "join again", "return", "leave", "sync"])
def test_nobody_is_given_an_assignment_of_the_former_gateway(event):
    group = taken_over()
    if event == "leave":
        group.leave("b", None, 1.0)
    elif event == "sync":
        with pytest.raises(KafkaError) as refusal:
            group.sync(group.members["b"], {}, pytest.fail, 1.0)
        assert refusal.value.code == Code.REBALANCE_IN_PROGRESS
    else:
        assert join(group, "new", 1.0, None if event == "join" else "pod", "b" if event == "join again" else "") == []
    assert group.state == "PreparingRebalance"
    for member in [member for member in group.members.values() if not member.waiting]:
        join(group, "", 2.0, member.join.instance_id, member.id)
    answers = []
    group.sync(group.members[group.leader], {group.leader: b"all"}, answers.append, 2.0)
    assert (group.state, group.generation, answers[0]["assignment"]) == ("Stable", 8, b"all")


def beat(raw, group, member, epoch=0, **fields):
    return raw.ask(
        "ConsumerGroupHeartbeat", group_id=group, member_id=member, member_epoch=epoch, rebalance_timeout_ms=60_000,
        **fields,
    )  # fmt: skip


def described(raw, group):
    return raw.ask("ConsumerGroupDescribe", group_ids=[group]).groups[0].members


def test_a_member_of_the_consumer_protocol_is_described_with_its_host(raw, topic):
    beat(raw, topic, "m", subscribed_topic_regex=f"{topic}.*", rack_id="hall")
    (member,) = described(raw, topic)
    assert (member.client_host, member.rack_id, member.subscribed_topic_regex) == ("/127.0.0.1", "hall", f"{topic}.*")
    assert raw.group(topic).members[0].client_host == "/127.0.0.1"


def test_an_administrator_removes_members_of_the_consumer_protocol(raw, topic):
    for member, instance in (("a", "pod"), ("b", None)):
        beat(raw, topic, member, subscribed_topic_names=[topic], instance_id=instance)
    beat(raw, topic, "a", -2, instance_id="pod")
    named = [("b", "pod"), ("", "other"), ("", "pod"), ("b", None), ("b", None)]
    members = [{"member_id": member, "group_instance_id": instance} for member, instance in named]
    found = [each.error_code for each in raw.ask("LeaveGroup", group_id=topic, members=members).members]
    assert found == [Code.FENCED_INSTANCE_ID, Code.UNKNOWN_MEMBER_ID, 0, 0, Code.UNKNOWN_MEMBER_ID]
    assert not described(raw, topic)


def test_a_member_names_more_topics_than_fit_into_another_request(raw, topic):
    names = [topic, *(f"database.schema.table-with-a-long-name-of-its-own-{number}" for number in range(3000))]
    reply = beat(raw, topic, "m", subscribed_topic_names=names)
    assert (reply.error_code, reply.assignment.topic_partitions[0].partitions) == (0, [0, 1])


@pytest.mark.slow
@pytest.mark.soak
def test_a_regular_expression_fits_the_tables_of_a_database(raw, name):
    names = [f"{name}.public.table-with-a-long-name-of-its-own-{number}" for number in range(1300)]
    wanted = [{"name": each, "num_partitions": 1, "replication_factor": 1} for each in names]
    assert {each.error_code for each in raw.ask("CreateTopics", 4, topics=wanted).topics} == {0}
    reply = beat(raw, name, "m", subscribed_topic_regex=f"{name}.*")
    owned = [vars(each) for each in reply.assignment.topic_partitions]
    assert (len(owned), beat(raw, name, "m", reply.member_epoch, topic_partitions=owned).error_code) == (1300, 0)
    wait_for(lambda: raw.group(name).group_state == "Stable", PATIENCE)
    assert {each.error_code for each in raw.ask("DeleteTopics", 5, topic_names=names).responses} == {0}
