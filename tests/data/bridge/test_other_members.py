"""A bridge with an end leaves partitions only to members of its group that are alive."""

from types import SimpleNamespace

import pytest
from support.bridges import fill, numbers, values, wait_for_position

from zbroker import TopicPartition
from zbroker.client.other_members import are_abandoned

TP = TopicPartition("t", 0)


@pytest.mark.parametrize(
    ("committed", "heard", "answer"),
    [(5, [9], False), (4, [9], None), (4, [1], False), (4, [], True), (None, [], True)],
)
def test_only_a_later_heartbeat_shows_that_a_member_is_alive(committed, heard, answer):
    group = SimpleNamespace(
        offsets=[SimpleNamespace(topic="t", partition=0, offset=committed)],
        members=[SimpleNamespace(assignment=(TP,), target=(), heard=seconds) for seconds in heard],
    )
    assert are_abandoned(SimpleNamespace(describe_group=lambda _: group), "g", {TP: 5}, waited=2) is answer


@pytest.mark.long
def test_the_partitions_of_a_killed_bridge_are_read(bridge, run, servers, admin, topic):
    sink = admin.create_topic(f"{topic}-sink").name
    line = [f"topic:{topic}", f"topic:{sink}", "--group", topic]
    fill(servers, topic, numbers(0, 2))
    first = bridge(*line, "--timeout", "3")
    wait_for_position(admin, topic, 2)
    first.kill()
    fill(servers, topic, numbers(2, 4))
    assert run(*line, "--until-end")[0] == 0
    assert values(servers, sink) == numbers(0, 4)
