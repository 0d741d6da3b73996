"""State that is forgotten."""

from __future__ import annotations

import random

import pytest
from streams.apps import committed, send_at, values

from zbroker.shared.topics import DAY
from zbroker.streams import App, InvalidApp, State, Timer, count, distinct, greatest, total

KINDS = ["aggregate", "function", "timer"]


def counting(kind, ttl, clock=None):
    def number(_value, seen: State[int]):
        seen.value = (seen.value or 0) + 1
        return {"n": seen.value}

    def timed(value, seen: State[int], _timer: Timer):
        return number(value, seen)

    app = App("app", clock=clock)
    stream = app.stream("in", str).key(str)
    if kind == "aggregate":
        stream.aggregate(n=count(), ttl=ttl).to("out")
    else:
        function, on_timer = (number, None) if kind == "function" else (timed, lambda: None)
        function.__name__ = "out"
        app.each(stream, to="out", on_timer=on_timer, ttl=ttl)(function)
    return app


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("clock", ["shared", "key"])
def test_a_key_starts_anew_after_a_pause_live_and_in_a_replay(kind, live, clock):
    test = counting(kind, "1m", clock).simulate()
    send_at(test, 0, 59_999, 119_998, 179_998, 179_999, run=live)
    assert [one["n"] for one in values(test)] == ([3, 2] if kind == "aggregate" and not live else [1, 2, 3, 1, 2])
    test.crash()
    test.advance("50s")
    assert len(test.state("out")) == 1
    test.advance("20s")
    assert len(test.state("out")) == 0
    for_clock = 3 if (kind, clock) == ("timer", "key") else 0  # the key's entry, its place in the queue, and the count
    assert committed(test).counts.state_keys <= 2 + for_clock  # the setting, and a serial number


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_ttl_is_added_and_removed_without_a_reset(kind):
    test = counting(kind, "1m").simulate()
    for ttl, time, keys in (("1m", 0, "ab"), (None, 50_000, "abc"), ("1m", 100_000, "a")):
        test.pipelines = counting(kind, ttl).pipelines()
        test.crash()
        for key in keys:
            send_at(test, time, key=key)
    assert values(test)[-1] == {"n": 3}
    assert set(test.state("out")) == set("abc")
    test.advance("2m")
    assert not test.state("out")


@pytest.mark.slow
def test_a_large_set_is_forgotten_with_its_key():
    app = App("app")
    app.stream("in").flat_map(range).aggregate(n=distinct(), ttl="1m").to("out")
    test = app.simulate()
    for time in (0, 60_000):
        test.send("in", 300, "k", timestamp=test.now + time, run=False)
    test.advance("2m")
    assert values(test) == [{"n": 300}] * 2
    assert committed(test).counts.state_keys == 2  # the setting, and the count of sets


def active_customers():
    app = App("app")
    app.stream("in").aggregate(n=count(), ttl="30d").to_table("out")
    return app.simulate()


def order(test, customer, days_ago):
    test.send("in", 1, customer, timestamp=test.now - days_ago * DAY)


def table(test):
    return {record.key: record.value["n"] for record in test.rows("out")}


def test_ttl_counts_from_the_records_own_time():
    test = active_customers()
    for customer, days_ago in [("today", 0), ("old", 100), ("lately", 29)]:
        order(test, customer, days_ago)
    assert table(test) == {"today": 1, "lately": 1}
    assert set(test.state("out")) == {"today", "lately"}
    assert [record.value for record in test.read("out") if record.key == "old"] == [None]
    test.crash()
    test.advance("25h")
    assert table(test) == {"today": 1}
    order(test, "old", 0)
    assert table(test) == {"today": 1, "old": 1}
    test.advance("31d")
    assert committed(test).counts.state_keys <= 2  # the settings of the table and of the `ttl`


@pytest.mark.parametrize("kind", KINDS)
def test_an_upload_that_is_older_than_the_ttl_finds_its_own_state(kind):
    test = counting(kind, "1m").simulate()
    send_at(test, DAY, key="live")
    test.read("out")
    send_at(test, 0, 50_000, 100_000, 200_000)
    assert [one["n"] for one in values(test)] == [1, 2, 3, 1]
    assert set(test.state("out")) == {"live"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_active_keys_do_not_depend_on_the_order_of_arrival(seed):
    rng = random.Random(seed)
    orders = [("a", 0)] + [(rng.choice("abcdef"), rng.randrange(120)) for _ in range(15)]
    rng.shuffle(orders)
    with active_customers() as test:
        for customer, days_ago in orders:
            order(test, customer, days_ago)
            if rng.random() < 0.2:
                test.crash()
        assert set(table(test)) == {customer for customer, days_ago in orders if days_ago < 30}


def test_an_aggregate_may_be_named_ttl():
    app = App("app")
    app.stream("in").aggregate(ttl=greatest()).to("out")
    test = app.simulate()
    test.send("in", 64, "k")
    assert values(test) == [{"ttl": 64}]


def test_ttl_needs_state():
    with pytest.raises(InvalidApp, match="nothing to forget"):
        App("app").stream("in").process(str, ttl="1m")


def spread_over_partitions(kind, ttl):
    """A backlog of one key with a record every 10 s, and a pause after 20. Each partition has one every 40 s."""
    test = counting(kind, ttl).simulate(partitions=4)
    for number in range(30):
        test.send("in", "k", timestamp=test.now + number * 10_000 + 60_000 * (number >= 20), run=False)
    return test


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_partition_that_is_read_first_makes_no_pause(kind):
    test = spread_over_partitions(kind, "30s")
    test.advance("1m")
    counts = [one["n"] for one in values(test)]
    assert (max(counts), counts[-1]) == (20, 10)
    assert kind == "aggregate" or counts == [*range(1, 21), *range(1, 11)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
def test_records_that_wait_are_processed_once_the_ttl_is_removed(kind):
    test = spread_over_partitions(kind, "30s")
    assert values(test)[-1] != {"n": 10}
    test.pipelines = counting(kind, None).pipelines()
    test.crash()
    test.run()
    assert values(test)[-1] == {"n": 10}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_record_that_fails_after_it_has_waited_is_set_aside_once(kind):
    async def add(value, seen: State[int]):
        seen.value = (seen.value or 0) + value["x"]
        return {"n": seen.value}

    app = App("app", on_error="bad")
    stream = app.stream("in").key("k")
    (
        stream.aggregate(n=total(lambda row: row["x"] + 0), ttl="30s")
        if kind == "aggregate"
        else stream.process(add, ttl="30s")
    ).to("out")
    test = app.simulate(partitions=4)
    for number in range(12):
        test.send("in", {"k": 1, "x": "1" if number == 6 else 1}, timestamp=test.now + number * 10_000, run=False)
    test.finish()
    assert values(test)[-1] == {"n": 11}
    assert [record.value for record in test.read("bad")] == [{"k": 1, "x": "1"}]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
@pytest.mark.parametrize("inputs", ["merged", "added partitions", "two keys"])
def test_one_sender_that_mixes_partitions_makes_no_pause(kind, inputs):
    def number(_value, seen: State[int]):
        seen.value = (seen.value or 0) + 1
        return {"n": seen.value}

    app = App("app", tasks=1)
    stream = app.stream("in", str)
    if inputs == "merged":
        stream = stream.key(str).merge(app.stream("other", str).key(str))
    elif inputs == "two keys":
        stream = stream.key(str)
    if inputs != "added partitions":  # the join makes a stage with one task
        stream = stream.join(app.table("table"), how="left")
    stream = stream.key(lambda _: "all")
    (stream.aggregate(n=count(), ttl="30s") if kind == "aggregate" else stream.process(number, ttl="30s")).to("out")
    test = app.simulate(partitions={"in": 2 if inputs == "two keys" else 1})
    test.run()
    if inputs == "added partitions":
        test.broker.alter_topic("in", partitions=2)
        test.advance("2s")  # the tasks are opened again
    send_at(test, 0, 40_000, 80_000, partition=0)
    send_at(test, 20_000, 60_000, **({"topic": "other"} if inputs == "merged" else {"partition": 1}))
    test.advance("1m")
    assert values(test)[-1] == {"n": 5}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS[:2])
@pytest.mark.parametrize("had_ttl", [False, True])
def test_records_between_the_stages_do_not_wait_for_further_input_when_ttl_is_added(kind, had_ttl):
    test = counting(kind, "1d" if had_ttl else None).simulate(partitions=2)
    send_at(test, 0)
    test.advance("10s")
    test.pipelines = counting(kind, None).pipelines()
    test.crash()
    test.run()
    assert values(test) == [{"n": 1}]
    test.manager.assign({("_streams.app.out.key1.commits", task) for task in range(2)})
    test.advance("5s")
    send_at(test, 3 * DAY, key="new")
    assert values(test) == []
    test.pipelines = counting(kind, "1d").pipelines()
    test.crash()
    test.advance("20s")
    assert values(test) == [{"n": 1}]
