"""How old records are: counted in the time for which the cluster ran, whatever wall clocks say."""

from __future__ import annotations

import pytest
from core.broker.simulated_node import SimulatedNode

from zbroker.protocol.messages import CreateTopic, DeleteRecords, Stats

MINUTE, DAY = 60_000, 86_400_000


def a_topic(**settings: str) -> SimulatedNode:
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(**{"retention": "1h", **settings})
    return simulated


def pass_time(simulated: SimulatedNode, minutes: int) -> None:
    """The cluster runs; what retention then wants is done."""
    for _ in range(minutes):
        simulated.tick(MINUTE)
        simulated.run()


def kept(simulated: SimulatedNode) -> tuple[int, int]:
    found = simulated.ask(Stats(topic="t")).partitions[0]
    return found.log_start_offset, found.high_watermark


@pytest.mark.slow
@pytest.mark.parametrize("jump", [30 * DAY, 365 * DAY, -30 * DAY], ids=["month", "year", "back"])
def test_a_clock_that_jumps_deletes_nothing_and_keeps_nothing_for_ever(jump: int) -> None:
    simulated = a_topic()
    simulated.produce(b"before")
    simulated.wall += jump
    pass_time(simulated, 30)
    simulated.produce(b"after")
    assert kept(simulated) == (0, 2)
    pass_time(simulated, 100)
    assert kept(simulated) == (2, 2)


def test_a_node_that_boots_in_1970_and_is_set_right_deletes_nothing() -> None:
    simulated = SimulatedNode()
    right, simulated.wall = simulated.wall, 1000
    simulated.start()
    simulated.create(retention="1h")
    simulated.produce(b"early")
    simulated.wall = right
    pass_time(simulated, 55)
    assert kept(simulated) == (0, 1)
    pass_time(simulated, 10)
    assert kept(simulated) == (1, 1)


def test_append_times_follow_a_clock_that_is_set_right() -> None:
    simulated = a_topic(timestamp="append")
    right = simulated.wall
    simulated.wall += 30 * DAY
    assert simulated.produce(b"ahead").append_time == right + 30 * DAY
    simulated.wall = right
    assert simulated.produce(b"right").append_time == right


def test_time_in_which_the_cluster_was_off_does_not_count() -> None:
    simulated = a_topic()
    simulated.produce(b"x")
    pass_time(simulated, 50)
    simulated.stop()
    simulated.wall += 30 * DAY
    simulated.now = 5
    simulated.start()
    assert kept(simulated) == (0, 1)
    pass_time(simulated, 5)
    assert kept(simulated) == (0, 1)
    pass_time(simulated, 10)
    assert kept(simulated) == (1, 1)


@pytest.mark.slow
def test_records_grow_old_in_a_cluster_that_never_runs_for_long() -> None:
    simulated = a_topic(retention="1m")
    simulated.produce(b"x")
    for _ in range(40):
        for _ in range(50):
            simulated.tick(100)
            simulated.run()
        simulated.kill()
        simulated.start()
    pass_time(simulated, 0)
    assert kept(simulated) == (1, 1)


@pytest.mark.slow
def test_what_was_deleted_and_why_is_said_once_a_minute() -> None:
    simulated = a_topic(retention="5m", segment_size="1KiB")
    for _ in range(20):
        simulated.produce(bytes(400))
        for _ in range(100):
            simulated.tick(1000)
        simulated.run()
    said = [facts for event, facts in simulated.reports if event == "records_deleted"]
    assert sum(each["records"] for each in said) == said[-1]["before"] > 10
    assert {each["reason"] for each in said} == {"retention"}
    assert len(said) <= 2000 / 60


def test_what_somebody_deletes_is_said_too() -> None:
    simulated = a_topic()
    simulated.produce(b"1", b"2", b"3")
    simulated.ask(DeleteRecords(topic="t", before_offset=2))
    simulated.tick(1000)
    [said] = [facts for event, facts in simulated.reports if event == "records_deleted"]
    assert said == {"topic": "t", "partition": 0, "records": 2, "before": 2, "reason": "request"}


def test_an_app_trims_its_own_topics_without_a_line() -> None:
    simulated = a_topic()
    topic = "_streams.shop.days.commits"
    simulated.ask(CreateTopic(name=topic))
    simulated.produce(b"1", b"2", b"3", topic=topic)
    assert simulated.ask(DeleteRecords(topic=topic, before_offset=2)).log_start_offset == 2
    simulated.tick(1000)
    assert "records_deleted" not in dict(simulated.reports)


@pytest.mark.slow
def test_records_are_kept_no_more_than_a_quarter_longer_than_asked_for() -> None:
    """Though by `segment_age` a segment lasts a day, and goes with its last record only."""
    simulated = a_topic(retention="8m", segment_age="1d")
    for _ in range(30):
        simulated.produce(b"x")
        for _ in range(60):
            simulated.tick(1000)
        simulated.run()
        [partition] = simulated.ask(Stats(topic="t")).partitions
        assert partition.log_end_offset - partition.log_start_offset <= 8 + 2 + 1
    assert partition.log_start_offset > 15


@pytest.mark.slow
def test_a_size_to_keep_that_is_smaller_than_a_segment_is_kept_to() -> None:
    """Or a disk could fill up with one segment, of which nothing goes before the next one is begun."""
    simulated = a_topic(retention_size="4MiB", segment_size="128MiB")
    for _ in range(90):
        simulated.produce(bytes(100_000))
        simulated.tick(1000)
        simulated.run()
    [partition] = simulated.ask(Stats(topic="t")).partitions
    assert 4 << 20 <= partition.size <= 6 << 20
    assert partition.log_start_offset > 0
