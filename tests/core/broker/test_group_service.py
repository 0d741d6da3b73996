"""Groups at one broker: the internal topic, answers that wait for the disk, what is counted, what survives."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from core.broker.simulated_node import SimulatedNode, batch
from simulation.group_invariants import to_plain_data
from support.segments import fill_up

from zbroker.core.groups.records import TOPIC
from zbroker.core.metadata.controller import internal_topics
from zbroker.errors import DiskFull, ProducerFenced
from zbroker.protocol.messages import (
    AlterTopic,
    CommitOffsets,
    CommitOffsetsReply,
    CreateTopic,
    DeleteGroup,
    DeleteGroupReply,
    DeleteRecords,
    DeleteTopic,
    DescribeGroup,
    ErrorReply,
    Fetch,
    FetchOffsets,
    FetchReply,
    FindCoordinator,
    FindCoordinatorReply,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupOffset,
    ListGroups,
    Metadata,
    Produce,
    Status,
)
from zbroker.protocol.peer_messages import GROUP, Marker


def find(simulated: SimulatedNode, group: str = "g") -> FindCoordinatorReply:
    """The coordinator, once there is one."""
    number = simulated.send(FindCoordinator(group=group))
    for _ in range(20):
        simulated.run()
        if simulated.answer(number) is not None:
            break
        simulated.tick()
    reply = simulated.answer(number)
    assert isinstance(reply, FindCoordinatorReply), reply
    return reply


def join(simulated: SimulatedNode, member: str = "m1", *topics: str, **fields: Any) -> GroupHeartbeatReply:
    """A member that is in."""
    number = simulated.send(
        GroupHeartbeat(group="g", member_id=member, subscribed_topics=list(topics or ("t",)), **fields)
    )
    for _ in range(20):
        simulated.run()
        if simulated.answer(number) is not None:
            break
        simulated.tick()
    reply = simulated.answer(number)
    assert isinstance(reply, GroupHeartbeatReply), reply
    return reply


def commit(simulated: SimulatedNode, member: str, epoch: int, offsets: Sequence[int], topic: str = "t") -> Any:
    """A commit's reply; the positions of the first partitions."""
    positions = [GroupOffset(topic=topic, partition=number, offset=at) for number, at in enumerate(offsets)]
    return simulated.ask(CommitOffsets(group="g", member_id=member, member_epoch=epoch, offsets=positions))


def committed(simulated: SimulatedNode) -> dict[int, int]:
    """Positions by partition."""
    reply = simulated.ask(FetchOffsets(group="g"))
    return {each.partition: each.offset for each in reply.offsets}


def listed(simulated: SimulatedNode) -> list[tuple[str, int]]:
    """All groups, with how many members each has."""
    replies = [simulated.ask(ListGroups(partition=number)) for number in range(6)]
    return [(each.group, each.members) for reply in replies for each in reply.groups]


@pytest.fixture
def simulated() -> SimulatedNode:
    """A broker with a coordinator, and a topic `t` of four partitions."""
    connections = SimulatedNode()
    connections.start()
    connections.create(partitions=4)
    find(connections)
    return connections


# The internal topic ---


def test_the_internal_topic_is_made_with_the_first_request_and_shown_when_asked_for() -> None:
    simulated = SimulatedNode()
    simulated.start()
    assert simulated.ask(ListGroups()).code == "unknown_topic"
    assert simulated.broker.metadata.topic_by_name(TOPIC) is None, "a list makes nothing"
    reply = find(simulated)
    assert (reply.node, reply.host, reply.port) == ("node1", "127.0.0.1", 5550)
    assert simulated.ask(Metadata()).topics == []
    assert [topic.name for topic in simulated.ask(Metadata(include_internal=True)).topics] == [TOPIC]
    (topic,) = simulated.ask(Metadata(topics=[TOPIC])).topics
    assert topic.settings["fsync"] == "always"
    assert topic.settings["retention"] == "forever"
    assert len(topic.partitions) == 6
    assert simulated.ask(Status()).topics == 0
    simulated.check_idle()


def test_any_request_of_a_group_makes_it() -> None:
    simulated = SimulatedNode()
    simulated.start()
    reply = simulated.ask(GroupHeartbeat(group="g", member_id="m", subscribed_topics=["t"]))
    assert (reply.code, reply.hint) == ("not_ready", "retry")
    simulated.tick()
    simulated.run()
    assert simulated.broker.metadata.topic_by_name(TOPIC) is not None


def test_nobody_else_writes_or_changes_it(simulated: SimulatedNode) -> None:
    for request in (
        CreateTopic(name=TOPIC),
        AlterTopic(name=TOPIC, settings={"partitions": 7}, request_id="1"),
        DeleteTopic(name=TOPIC, request_id="2"),
        DeleteRecords(topic=TOPIC, before_offset=1),
    ):
        reply = simulated.ask(request)
        assert isinstance(reply, ErrorReply), request
        assert reply.code == "invalid_topic", request
    reply = simulated.ask(Produce(topic=TOPIC), batch([b"x"]))
    assert (reply.code, reply.hint) == ("invalid_topic", "give_up")
    join(simulated)
    reads = [simulated.ask(Fetch(topic=TOPIC, partition=number)) for number in range(6)]
    assert all(isinstance(each, FetchReply) for each in reads)
    assert sum(each.next_offset > 0 for each in reads) == 1, "it can be read"


# Answers ---


def test_a_member_that_waits_for_the_coordinators_disk_is_not_silent(simulated):
    member = {"group": "g", "member_id": "m1", "member_epoch": join(simulated, session_timeout=3000).member_epoch}
    simulated.send(CommitOffsets(offsets=[GroupOffset(topic="t", partition=0, offset=1)], **member))
    heartbeat = simulated.send(GroupHeartbeat(**member))
    for _ in range(40):
        simulated.tick()
    assert simulated.answer(heartbeat) is None
    simulated.run()
    assert isinstance(simulated.answer(heartbeat), GroupHeartbeatReply)
    for members in (1, 0):
        simulated.tick(800)
        assert listed(simulated) == [("g", members)]


def test_nothing_is_answered_before_it_is_on_disk(simulated: SimulatedNode) -> None:
    (topic,) = simulated.ask(Metadata(topics=[TOPIC])).topics
    kept = simulated.broker.partitions[topic.topic_id]
    number = simulated.send(GroupHeartbeat(group="g", member_id="m1", subscribed_topics=["t"]))
    ends = {each: partition.log.end_offset for each, partition in kept.items()}
    assert any(partition.log.end_offset > partition.log.flushed_offset for partition in kept.values())
    while simulated.answer(number) is None:
        assert any(kept[each].log.flushed_offset < end for each, end in ends.items())
        assert simulated.step()
    assert all(kept[each].log.flushed_offset == end for each, end in ends.items())
    simulated.check_idle()


def test_a_member_joins_stays_commits_and_leaves(simulated: SimulatedNode) -> None:
    first = join(simulated)
    assert sum(len(each.partitions) for each in first.assignment or []) == 4
    assert commit(simulated, "m1", first.member_epoch, [5, 6]).refused == []
    assert committed(simulated) == {0: 5, 1: 6}
    described = simulated.ask(DescribeGroup(group="g"))
    assert (described.state, [each.member_id for each in described.members]) == ("stable", ["m1"])
    assert listed(simulated) == [("g", 1)]
    assert simulated.ask(DeleteGroup(group="g")).code == "group_not_empty"
    left = simulated.ask(GroupHeartbeat(group="g", member_id="m1", member_epoch=-1))
    assert left.member_epoch == -1
    assert isinstance(simulated.ask(DeleteGroup(group="g")), DeleteGroupReply)
    assert simulated.ask(DescribeGroup(group="g")).code == "unknown_group"
    simulated.check_idle()


def test_errors_are_coded(simulated: SimulatedNode) -> None:
    for request, code in (
        (GroupHeartbeat(member_id="m", subscribed_topics=["t"]), "invalid_request"),
        (GroupHeartbeat(group="g", member_id="m", member_epoch=3), "member_fenced"),
        (CommitOffsets(group="g", member_id="m", member_epoch=3), "member_fenced"),
        (FetchOffsets(group=""), "invalid_request"),
        (FindCoordinator(), "invalid_request"),
        (DescribeGroup(group="no"), "unknown_group"),
        (DeleteGroup(group="no"), "unknown_group"),
    ):
        reply = simulated.ask(request)
        assert isinstance(reply, ErrorReply), request
        assert reply.code == code, request
    simulated.check_idle()


def test_held_heartbeats_are_not_counted_and_a_flood_is_bounded() -> None:
    simulated = SimulatedNode(in_flight_max=5)
    simulated.start()
    simulated.create(partitions=4)
    find(simulated)
    members = [f"m{number}" for number in range(20)]
    joins = []
    for member in members:
        joins.append(simulated.send(GroupHeartbeat(group="g", member_id=member, subscribed_topics=["t"])))
    for _ in range(10):
        simulated.run()
        simulated.tick()
    assert all(isinstance(simulated.answer(each), GroupHeartbeatReply) for each in joins)
    held = []
    for member, number in zip(members, joins, strict=True):
        epoch = simulated.answer(number).member_epoch
        request = GroupHeartbeat(group="g", member_id=member, member_epoch=epoch, max_wait=2000)
        held.append(simulated.send(request))
        held.append(simulated.send(GroupHeartbeat(group="g", member_id=member, member_epoch=epoch, max_wait=2000)))
        simulated.run()
    waiting = [each for each in held if simulated.answer(each) is None]
    assert len(waiting) >= len(members) - 5
    assert not simulated.broker.request_channel.in_flight
    # The same client has a limit for everything else still.
    fetches = [simulated.send(Fetch(topic="t", max_wait=60_000)) for _ in range(10)]
    simulated.run()
    assert sum(isinstance(simulated.answer(each), ErrorReply) for each in fetches) == 5
    for _ in range(30):
        simulated.tick()
        simulated.run()
    assert all(simulated.answer(each) is not None for each in held)


def test_a_node_that_stops_answers_those_who_wait(simulated: SimulatedNode) -> None:
    first = join(simulated)
    held = simulated.send(
        GroupHeartbeat(group="g", member_id="m1", member_epoch=first.member_epoch, owned=[], max_wait=2000)
    )
    held = simulated.send(
        GroupHeartbeat(group="g", member_id="m1", member_epoch=first.member_epoch, owned=[], max_wait=2000)
    )
    simulated.run()
    simulated.stop()
    reply = simulated.answer(held)
    assert isinstance(reply, ErrorReply)
    assert (reply.code, reply.hint, reply.outcome_unknown) == ("shutting_down", "refresh", False)


def test_a_full_disk_refuses_commits_and_loses_none(simulated: SimulatedNode) -> None:
    first = join(simulated)
    commit(simulated, "m1", first.member_epoch, [5])
    fill_up(simulated.disk)
    refusals = [commit(simulated, "m1", first.member_epoch, [number]) for number in range(6, 9)]
    assert {reply.code for reply in refusals} == {"disk_full"}
    simulated.disk.free_bytes = None
    for _ in range(30):
        simulated.tick()
        simulated.run()
    assert committed(simulated) == {0: 5}
    again = join(simulated, "m1")
    assert isinstance(commit(simulated, "m1", again.member_epoch, [9]), CommitOffsetsReply)
    assert committed(simulated) == {0: 9}
    simulated.check_idle()


# What survives ---


def test_members_and_positions_survive_a_restart_and_sessions_begin_anew(simulated: SimulatedNode) -> None:
    first = join(simulated, session_timeout=5000)
    commit(simulated, "m1", first.member_epoch, [5, 6, 7, 8])
    for _ in range(40):
        simulated.tick()
    simulated.kill()
    simulated.start()
    for _ in range(40):
        simulated.tick()
        simulated.run()
    again = simulated.ask(GroupHeartbeat(group="g", member_id="m1", member_epoch=first.member_epoch))
    assert again.member_epoch == first.member_epoch
    assert again.assignment == first.assignment
    assert committed(simulated) == {0: 5, 1: 6, 2: 7, 3: 8}


@pytest.mark.slow
def test_a_compacted_log_makes_the_same_state(monkeypatch: pytest.MonkeyPatch) -> None:
    small = msgspec.structs.replace(internal_topics.SETTINGS[TOPIC], segment_size=2048, min_dirty=1)
    monkeypatch.setitem(internal_topics.SETTINGS, TOPIC, small)
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(partitions=4)
    find(simulated)
    first = join(simulated, session_timeout=60_000)
    for number in range(300):
        commit(simulated, "m1", first.member_epoch, [number, number + 1, number + 2, number + 3])
    for _ in range(50):
        simulated.tick()
        simulated.run()
    (topic,) = simulated.ask(Metadata(topics=[TOPIC])).topics
    (log,) = (each.log for each in simulated.broker.partitions[topic.topic_id].values() if each.log.end_offset)
    assert log.end_offset > 1200
    assert log.size < 20_000, "most of it is gone"
    before = {shard.partition.number: to_plain_data(shard.state) for shard in simulated.broker.groups.shards()}
    simulated.kill()
    simulated.start()
    for _ in range(5):
        simulated.tick()
        simulated.run()
    after = {shard.partition.number: to_plain_data(shard.state) for shard in simulated.broker.groups.shards()}
    assert after == before
    assert committed(simulated) == {0: 299, 1: 300, 2: 301, 3: 302}
    again = simulated.ask(GroupHeartbeat(group="g", member_id="m1", member_epoch=first.member_epoch))
    assert again.assignment == first.assignment
    simulated.check_idle()


@pytest.mark.slow
def test_a_group_makes_room_a_while_after_it_became_empty_not_after_a_reload(monkeypatch) -> None:
    monkeypatch.setattr("zbroker.core.groups.coordinator.NEARLY_FULL", 0)
    monkeypatch.setattr("zbroker.core.groups.expiry.UNUSED_MIN", 10 * 60_000)
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(partitions=1)
    find(simulated)
    first = join(simulated)
    commit(simulated, "m1", first.member_epoch, [5])
    simulated.ask(GroupHeartbeat(group="g", member_id="m1", member_epoch=-1))
    for minute in range(9):
        simulated.tick(60_000)
        simulated.run()
        if minute == 4:
            simulated.kill()
            simulated.start()
    assert committed(simulated) == {0: 5}
    for _ in range(3):
        simulated.tick(60_000)
        simulated.run()
    assert committed(simulated) == {}
    assert listed(simulated) == []


def test_positions_go_with_their_topic_and_members_get_what_is_left(simulated: SimulatedNode) -> None:
    simulated.create("other", partitions=2)
    first = join(simulated, "m1", "t", "other")
    commit(simulated, "m1", first.member_epoch, [5])
    commit(simulated, "m1", first.member_epoch, [6], topic="other")
    waiting = simulated.send(
        GroupHeartbeat(
            group="g", member_id="m1", member_epoch=first.member_epoch, owned=first.assignment, max_wait=2000
        )
    )
    simulated.ask(DeleteTopic(name="other", request_id="d"))
    for _ in range(5):
        simulated.tick()
        simulated.run()
    assert [each.topic for each in simulated.answer(waiting).assignment] == ["t"]
    assert [(each.topic, each.offset) for each in simulated.ask(FetchOffsets(group="g")).offsets] == [("t", 5)]


def test_new_partitions_reach_a_member_that_waits(simulated: SimulatedNode) -> None:
    first = join(simulated)
    waiting = simulated.send(
        GroupHeartbeat(
            group="g", member_id="m1", member_epoch=first.member_epoch, owned=first.assignment, max_wait=2000
        )
    )
    simulated.ask(AlterTopic(name="t", settings={"partitions": 6}, request_id="a"))
    for _ in range(5):
        simulated.tick()
        simulated.run()
    assert [each.partitions for each in simulated.answer(waiting).assignment] == [list(range(6))]


@pytest.mark.parametrize("seed", range(30))
def test_what_was_answered_survives_power_failures(seed: int) -> None:
    """Commits and assignments that were answered are there after whatever the disk does (the rule `group-safety`)."""
    simulated = SimulatedNode(seed=seed + 1)
    simulated.start()
    rng = random.Random(seed)
    created = simulated.ask(CreateTopic(name="t", settings={"partitions": 4}, request_id="t"))
    assert not isinstance(created, ErrorReply), created
    find(simulated)
    epoch = join(simulated).member_epoch
    safe, tried = [-1] * 4, [{-1} for _ in range(4)]
    sent: list[tuple[int, int, int]] = []
    for step in range(150):
        what = rng.random()
        if what < 0.4:
            partition = rng.randrange(4)
            position = GroupOffset(topic="t", partition=partition, offset=step)
            number = simulated.send(CommitOffsets(group="g", member_id="m1", member_epoch=epoch, offsets=[position]))
            tried[partition].add(step)
            sent.append((number, partition, step))
        elif what < 0.9:
            simulated.step()
        elif what < 0.95:
            simulated.tick()
        else:
            _hear(simulated, sent, safe)
            simulated.lose_power()
            simulated.start()
            for _ in range(5):
                simulated.tick()
                simulated.run()
            sent = []
            found = committed(simulated)
            for partition in range(4):
                at = found.get(partition, -1)
                assert at >= safe[partition], "a committed position went back"
                assert at in tried[partition], "a position that nobody committed"
                safe[partition] = max(safe[partition], at)
            member = simulated.ask(GroupHeartbeat(group="g", member_id="m1", member_epoch=epoch))
            assert member.member_epoch == epoch
            assert sum(len(each.partitions) for each in member.assignment) == 4
        _hear(simulated, sent, safe)


def _hear(simulated: SimulatedNode, sent: list[tuple[int, int, int]], safe: list[int]) -> None:
    for number, partition, offset in list(sent):
        reply = simulated.answer(number)
        if reply is not None:
            sent.remove((number, partition, offset))
            if isinstance(reply, CommitOffsetsReply) and not reply.refused:
                safe[partition] = max(safe[partition], offset)


def test_a_group_begins_where_its_empty_partition_is_led_in_a_new_epoch(simulated: SimulatedNode) -> None:
    topic = simulated.broker.metadata.topic_by_name(TOPIC)
    assert topic is not None
    for partition in simulated.broker.partitions[topic.topic_id].values():
        appointed = partition.replica.leader_and_isr
        assert appointed is not None
        again = msgspec.structs.replace(appointed, epoch=appointed.epoch + 1)
        partition.apply_leadership(again, partition.version, partition.now)
    simulated.run()
    assert join(simulated).member_epoch == 1


# Offsets in transactions ---


@pytest.mark.parametrize("meanwhile", ["its marker", "the marker before", "a new coordinator", "a refusal"])
def test_an_offset_is_pending_only_if_its_transaction_is_still_open(simulated: SimulatedNode, meanwhile: str) -> None:
    simulated.ask(FindCoordinator(transactional_id="x"))
    groups, questions, confirmed = simulated.broker.groups, [], []
    groups.check_transaction = lambda *question: questions.append(question[1])
    position = GroupOffset(topic="t", partition=0, offset=9)
    asked = simulated.send(CommitOffsets(group="g", offsets=[position], transaction="x", producer_id=7))
    simulated.run()
    if meanwhile == "a new coordinator":
        for shard in groups.shards():
            shard.partition.listener.on_append_failed(DiskFull())
    elif meanwhile != "a refusal":
        marker = Marker(7, 0, True, 5 << 32 | (2 if meanwhile == "its marker" else 1))
        groups.apply_marker("g", marker, confirmed.append, simulated.now, 0)
    simulated.run()
    (on_answer,) = questions
    on_answer(ProducerFenced() if meanwhile == "a refusal" else 5 << 32 | 2, simulated.now, 0)
    simulated.run()
    codes = {"its marker": "not_ready", "a new coordinator": "not_coordinator", "a refusal": "producer_fenced"}
    assert getattr(simulated.answer(asked), "code", None) == codes.get(meanwhile)
    assert confirmed == [None] * ("marker" in meanwhile)
    simulated.check_idle()
    simulated.lose_power()
    groups = simulated.start().groups
    find(simulated)
    assert groups.pending() == ([] if meanwhile in codes else [((7, -1, ("g", GROUP)), 2)])
    groups.apply_marker(
        "g", Marker(7, 0, True, 6 << 32 | 2), lambda error: confirmed.append("on disk"), simulated.now, 0
    )
    while "on disk" not in confirmed:
        assert simulated.step()
    simulated.lose_power()
    simulated.start()
    find(simulated)
    assert committed(simulated) == ({} if meanwhile in codes else {0: 9})
