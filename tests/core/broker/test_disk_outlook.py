"""What a node says of a disk that fills over years, and of the topics on it."""

from types import SimpleNamespace

import pytest

from zbroker.core.broker.health.disk_outlook import describe_topics, is_low, lasts_for
from zbroker.core.log.segment import Segment
from zbroker.core.log.settings import DAY_MS, LogSettings
from zbroker.core.metadata.health.disk_checks import disk_filling, disk_full
from zbroker.core.metadata.health.node_checks import NodeFacts

MIB, NOW = 1 << 20, 1000 * DAY_MS


def log_of(daily_mib, first_day=0, last_day=1000, *, start=0, days_a_segment=1, **settings):
    size = daily_mib * days_a_segment * MIB
    days = range(first_day + days_a_segment, last_day + 1, days_a_segment)
    segments = [Segment(day, size, last_run_time=day * DAY_MS) for day in days]
    return SimpleNamespace(
        segments=segments, size=size * len(days), stored_size=size * len(days), start_offset=start,
        settings=LogSettings(**{"retention": None, **settings}),
    )  # fmt: skip


def facts_of(free_mib=3000, **logs):
    topics = describe_topics(logs.items(), NOW)
    free = free_mib * MIB
    return NodeFacts(node="n1", disk_free=free, disk_topics=topics, disk_lasts_for=lasts_for(free, topics))


def test_a_disk_that_has_filled_for_years_is_reported_months_ahead_with_its_topics():
    assert (is_low(3000, 32_000), is_low(3300, 32_000)) == (True, False)
    (problem,) = disk_filling(facts_of(readings=log_of(20), pictures=log_of(30, 900), old=log_of(50, 0, 100)))
    assert problem.sentence == (
        "the disk of n1 has 3,000 MiB left, and is full in about 60 days at the rate of the last 30 days. Records take "
        "28,000 MiB of it. The largest topics: readings (20,000 MiB), old (5,000 MiB), pictures (3,000 MiB). The "
        "fastest in the last 30 days: pictures (900 MiB), readings (600 MiB). Free other space, or delete records of "
        "readings, even unread ones"
    )
    assert problem.command == "zbroker topic alter readings --set retention_size=10000MiB"


@pytest.mark.parametrize(
    "log",
    [
        log_of(100, 0, 900),
        log_of(5),
        log_of(5, days_a_segment=500),
        log_of(1000, 993, start=5, retention=7 * DAY_MS),
        log_of(1000, 993, start=5, retention_size=7000 * MIB),
        log_of(1000, 998, compact=True),
    ],
    ids=["no longer written", "lasts for years", "old segment", "retention", "retention_size", "a busy table"],
)
def test_little_room_alone_is_no_finding(log):
    assert not list(disk_filling(facts_of(t=log)))


@pytest.mark.parametrize("limit", [{"retention": 1826 * DAY_MS}, {"retention_size": 1 << 40}])
def test_a_topic_far_below_its_limit_grows_although_it_has_lost_records(limit):
    assert list(disk_filling(facts_of(t=log_of(30, 900, start=5, **limit))))


def test_small_segments_before_a_large_one_are_not_worth_a_size_limit():
    log = log_of(1, 997)
    log.segments.append(Segment(1001, 120 * MIB, last_run_time=NOW))
    log.size = log.stored_size = 123 * MIB
    (problem,) = disk_filling(facts_of(1, t=log))
    assert problem.command == "zbroker topic delete-records t --before latest"


def test_the_command_for_a_flood_spares_the_larger_topic():
    facts = facts_of(readings=log_of(20), camera=log_of(2400, 998))
    facts.disk_full_in = 600_000
    facts.disk_refused = ["camera"]
    (filling,), (full,) = disk_filling(facts), disk_full(facts)
    assert "The fastest in the last hour: camera (100 MiB)" in filling.sentence
    assert full.subject == "camera@n1"
    assert filling.command == full.command == "zbroker topic alter camera --set retention_size=2400MiB"


@pytest.mark.parametrize(
    ("logs", "command"),
    [
        ({"t": log_of(41, 999)}, "zbroker topic delete-records t --before latest"),
        ({"t": log_of(1, 998)}, ""),
        ({"t": log_of(9, compact=True), "__groups": log_of(9)}, ""),
    ],
    ids=["one segment", "other files", "no retention"],
)
def test_a_command_is_named_only_if_it_frees_space(logs, command):
    (problem,) = disk_filling(facts_of(1, **logs))
    assert problem.command == command
