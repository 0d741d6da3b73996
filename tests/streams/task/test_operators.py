"""What each operator computes."""

from __future__ import annotations

import asyncio
import importlib.util
import statistics
import subprocess
import sys
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from streams.apps import counts, send_at, times, values, window_counter
from support.tools import missing

from zbroker.streams import (
    App,
    Out,
    Record,
    State,
    Timer,
    count,
    distinct,
    first,
    fold,
    greatest,
    last,
    least,
    mean,
    session,
    top,
    total,
    tumbling,
)
from zbroker.streams.simulation import START


def test_a_record_keeps_its_key_time_and_headers_and_its_place_behind_a_new_key() -> None:
    app = App("app")
    stream = app.stream("in").filter(bool).flat_map(range).map(lambda n: (n, "x"))
    stream.to("out")

    @app.each(stream, to="places", key=lambda pair: pair[0])
    def place(record: Record) -> Any:
        return Out([record.topic, record.offset, record.key.decode(), type(record.value).__name__], key=("new", 1))

    test = app.simulate()
    test.send("in", 0)
    test.send("in", 2, "k", timestamp=START + 5, headers=[("h", b"1")])
    assert [(one.key, one.value, one.timestamp, one.headers) for one in test.read("out")] == [
        ("k", [n, "x"], START + 5, (("h", b"1"),)) for n in (0, 1)
    ]
    assert [(one.key, one.value) for one in test.read("places")] == [('["new",1]', ["in", 1, n, "tuple"]) for n in "01"]


def test_null_values_are_skipped_unless_the_type_allows_none() -> None:
    app = App("app")
    app.stream("in", int).to("out")
    app.stream("in", int | None).to("all")
    test = app.simulate()
    for value in (1, None, 2):
        test.send("in", value, "k", run=False)
    assert (values(test), values(test, "all")) == ([1, 2], [1, None, 2])


def test_merged_topics_are_read_in_the_order_of_time() -> None:
    app = App("app")
    app.stream("a", str).merge(app.stream("b", str)).to("out")
    test = app.simulate()
    send_at(test, 1, 4, 5, topic="a", key="a", run=False)
    send_at(test, 2, 3, 6, topic="b", key="b", run=False)
    assert "".join(values(test)) == "abbaab"


@pytest.mark.slow
@pytest.mark.parametrize("windows", [tumbling("1m"), session("8ms")], ids=["tumbling", "sessions that merge"])
def test_every_aggregate(windows: Any) -> None:
    app = App("app")
    app.stream("in").window(windows).aggregate(
        count=count(), total=total("x"), mean=mean("x"), least=least("x"), greatest=greatest("x"), first=first("x"),
        last=last("x"), top=top(1, "x"), ties=top(1, "x", ties=True), distinct=distinct("x"),
        median=fold([], lambda seen, one: [*seen, one["x"] or 0], merge=list.__add__, result=statistics.median),
    ).to("out")  # fmt: skip
    test = app.simulate()
    for time, x in ((12, 2), (1, 9), (0, 4), (13, None), (6, 9)):
        test.send("in", {"x": x}, "k", timestamp=START + time)
        test.crash()
    test.finish()
    (result,) = test.read("out")
    assert result.value == {
        "count": 5, "total": 24, "mean": 6, "least": 2, "greatest": 9, "first": 4, "last": 2, "top": [{"x": 9}],
        "ties": [{"x": 9}] * 2, "distinct": 3, "median": 4, "start": START, "end": result.timestamp,
    }  # fmt: skip


def test_changes_come_once_for_each_key_and_commit() -> None:
    app = App("app")
    app.stream("in", str).window(tumbling("1s")).aggregate(n=count()).changes().to("out")
    test = app.simulate()
    send_at(test, 0, 1, 2, run=False)
    test.run()
    send_at(test, 3)
    assert test.state("out")["k"] == [{"n": 4, "start": START, "end": START + 1000}]
    test.advance("1m")
    assert [one["n"] for one in values(test)] == [3, 4]
    assert not test.state("out")


@pytest.mark.slow
def test_the_last_minute_of_an_hour_counts_in_that_hour() -> None:
    app = App("app")
    minutes = app.stream("in", str).window(tumbling("1m", grace="5m")).aggregate(n=count())
    minutes.key(lambda _: "k").window(tumbling("1h", grace="0")).aggregate(n=total("n")).to("out")
    test = app.simulate(partitions=2)
    send_at(test, 0, 3_599_999, 3_600_000)
    test.advance("2h")
    assert counts(test) == [("k", 0, 3_600_000, 2), ("k", 3_600_000, 7_200_000, 1)]


@pytest.mark.parametrize(
    ("windows", "start", "end"),
    [
        (tumbling("1w"), "2024-02-26T00:00Z", "2024-03-04T00:00Z"),
        (tumbling("1mo", tz="America/New_York"), "2024-02-01T00:00-05:00", "2024-03-01T00:00-05:00"),
        (tumbling("3mo"), "2024-01-01T00:00Z", "2024-04-01T00:00Z"),
        (tumbling("8h", tz="Europe/Berlin", offset="6h"), "2024-02-29T22:00+01:00", "2024-03-01T06:00+01:00"),
    ],
)
def test_calendar_windows(windows: Any, start: str, end: str) -> None:
    (found,) = windows.pane(int(datetime(2024, 3, 1, 2, tzinfo=UTC).timestamp() * 1000)).windows
    assert found == tuple(datetime.fromisoformat(one).timestamp() * 1000 for one in (start, end))


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(st.tuples(st.integers(0, 100), st.booleans()), max_size=15))
def test_sessions_are_those_of_the_sorted_records(records: list[tuple[int, bool]]) -> None:
    test = window_counter(session("10ms", grace="100ms")).simulate()
    for time, run in records:
        send_at(test, time, run=run)
    test.finish()
    model: list[list[int]] = []
    for time, _ in sorted(records):
        model += [[]] * (not model or time - model[-1][-1] >= 10)
        model[-1].append(time)
    assert counts(test) == [("k", one[0], one[-1] + 10, len(one)) for one in model]


@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("closed_at", [11, 50])
def test_a_closed_session_is_not_opened_again(closed_at: int, live: bool) -> None:
    test = window_counter(session("10ms", grace="0")).simulate()
    send_at(test, 0, closed_at, 5, run=live)
    assert (counts(test), times(test)) == ([("k", 0, 10, 1)], [5])


def test_a_table_follows_updates_and_deletions() -> None:
    app = App("app")
    app.stream("in").join(app.table("users", str), how="left").map(list).to("out")
    test = app.simulate(partitions={"in": 6, "users": 4})
    for number, name in enumerate(("ann", "anna", None)):
        test.send("users", name, "u")
        test.send("in", number, "u")
        assert test.state("users").get("u") == name
    assert values(test) == [[0, "ann"], [1, "anna"], [2, None]]


def test_state_that_is_changed_in_place_is_committed_and_results_are_copies() -> None:
    app = App("app")

    @app.each(app.stream("in"), to="out")
    def collect(value: int, seen: State[list[int]]) -> Any:
        if seen.value is None:
            seen.value = []
        seen.value.append(value)
        yield seen.value

    test = app.simulate()
    for value in (1, 2, 3, 4):
        test.send("in", value, "k", run=value in (1, 4))
    test.crash()
    assert values(test) == [[1], [1, 2], [1, 2, 3], [1, 2, 3, 4]]
    assert test.state("collect") == {"k": [1, 2, 3, 4]}


@pytest.mark.slow
@pytest.mark.parametrize("live", [True, False])
def test_timers_fire_between_the_same_records_live_and_in_a_replay(live: bool) -> None:
    app = App("app")

    def again(timer: Timer) -> Any:
        timer.after("10ms")
        yield f"timer {timer.now - START}"

    @app.each(app.stream("in", str), to="out", key=str, on_timer=again)
    def watch(_value: str, timer: Timer) -> Any:
        timer.after("10ms")
        yield timer.now - START

    test = app.simulate(partitions=2)
    for number, time in enumerate((0, 9, 35, 40)):
        send_at(test, time, partition=number % 2, run=live)
        test.crash()
    test.finish()
    assert values(test) == [0, 9, "timer 19", "timer 29", 35, 40, "timer 50"]


def test_async_functions_overlap_between_keys_and_keep_the_order() -> None:
    app, running, overlaps = App("app", concurrency=3), [], []

    @app.each(app.stream("in", str), to="out")
    async def call(key: str, seen: State[int]) -> Any:
        running.append(key)
        overlaps.append(sorted(running))
        before = seen.value or 0
        for _ in range(ord("z") - ord(key)):  # the first key takes longest
            await asyncio.sleep(0)
        seen.value = before + 1
        running.remove(key)
        yield f"{key}{seen.value}"

    with app.simulate() as test:
        for key in "abcaabcde":
            send_at(test, 0, key=key, run=False)
        assert " ".join(values(test)) == "a1 b1 c1 a2 a3 b2 c2 d1 e1"
    assert max(map(len, overlaps)) == 3
    assert all(len(set(keys)) == len(keys) for keys in overlaps)


@pytest.mark.parametrize(("frames", "module"), [("polars", "polars"), ("arrow", "pyarrow.compute")])
def test_batches_as_frames(frames: str, module: str) -> None:
    # These libraries start threads, which would disturb the tests of forks in this process.
    if importlib.util.find_spec(module.partition(".")[0]) is None:
        missing(f"the extra {frames} is not installed")
    program = f"""
import {module} as library
from zbroker.streams import App
app = App("app", on_error="bad")

@app.batches(app.stream("in"), to="out", frames={frames!r}, key="k")
def hot(frame):
    return frame.filter(library.{"col" if frames == "polars" else "field"}("x") > 1)

test = app.simulate()
for x in (1, 2, "broken", 3):
    test.send("in", dict(k="a", x=x), run=False)
print([(one.key, one.value["x"]) for one in test.read("out") + test.read("bad")])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "[('a', 2), ('a', 3), (None, 'broken')]\n", done.stderr
