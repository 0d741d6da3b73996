"""Functions that raise: what is undone, what is set aside, and how an app goes on."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from streams.apps import skip, values

from zbroker.streams import App, AppFailed, AppSimulation, Out, State, Stream, Timer, distinct, total, tumbling


def divider(**options: Any) -> AppSimulation:
    app = App("app", **options)

    @app.each(app.stream("in", int), to="out", key=lambda _: "k")
    def divide(value: int, seen: State[list[Any]]) -> Any:
        seen.value = seen.value or []
        seen.value.append(object() if value == 13 else value)
        yield value
        yield 6 // value

    test = app.simulate()
    for value in (1, 2, 0, 3):
        test.send("in", value, run=False)
    return test


def test_an_exception_commits_the_records_before_it_and_names_the_input_record() -> None:
    test = divider()
    with pytest.raises(AppFailed, match="ZeroDivisionError at topic in, partition 0, offset 2") as raised:
        test.run()
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    assert raised.value.details == {"topic": "in", "partition": 0, "offset": 2}
    assert values(test) == [1, 6, 2, 3]
    skip(test)
    assert (values(test), test.state("divide")["k"]) == ([3, 2], [1, 2, 3])


def test_a_record_that_is_set_aside_leaves_no_state_and_no_result() -> None:
    test = divider(on_error="bad")
    for value in ("{", 13, 6):
        test.send("in", value, run=False)
    assert (values(test), test.state("divide")["k"]) == ([1, 6, 2, 3, 3, 2, 6, 1], [1, 2, 3, 6])
    found = {dict(one.headers)["zbroker.offset"]: one.value for one in test.read("bad")}
    assert found == {b"2": 0, b"4": b"{", b"5": 13}


@pytest.mark.slow
@pytest.mark.parametrize(("kept", "calls_max"), [(1, 2000), ([1], 8000)], ids=["nothing to undo", "undone"])
def test_a_flaky_function_is_not_called_until_most_records_have_failed(kept: Any, calls_max: int) -> None:
    app, rng, calls = App("app", on_error="bad"), random.Random(1), []

    @app.each(app.stream("in"), to="out")
    def call(value: int, state: State[Any]) -> int:
        state.value = kept
        calls.append(value)
        if rng.random() < 0.01:
            raise TimeoutError
        return value

    test = app.simulate()
    for number in range(2000):
        test.send("in", number, "k", run=False)
    good, bad = values(test), values(test, "bad")
    assert sorted(good + bad) == list(range(2000))
    assert len(bad) < 60
    assert len(calls) <= calls_max


def test_equal_events_of_one_record_fail_one_by_one() -> None:
    def inbox(text: str, state: State[int]) -> Any:
        yield object() if state.key == b"bob" else text

    app = App("app", on_error="bad")
    app.stream("in").process(lambda users: (Out("hi", key=user) for user in users)).process(inbox).to("out")
    test = app.simulate()
    test.send("in", ["ann", "bob", "cy"])
    assert ([record.key for record in test.read("out")], values(test, "bad")) == (["ann", "cy"], ["hi"])


def test_an_error_that_an_undone_record_has_caused_is_forgotten() -> None:
    def once(value: int, seen: State[list[int]]) -> int:
        assert not seen
        seen.value = [value]
        return value

    app = App("app", on_error="bad")
    app.stream("in").process(once).map(lambda value: 1 / value).to("out")
    test = app.simulate()
    for key, value in [*((key, 1) for key in range(20)), ("k", 0), ("k", 2)]:
        test.send("in", value, key, run=False)
    assert (values(test)[-1], values(test, "bad")) == (0.5, [0])


def with_timer(value: int, _timer: Timer) -> int:
    return value


@pytest.mark.parametrize("kind", ["timer", "window", "aggregate", "left join"])
def test_results_that_raise_can_be_skipped(kind: str) -> None:
    def results(stream: Stream) -> Stream:
        if kind == "timer":
            return stream.process(with_timer, on_timer=lambda: None)
        if kind == "left join":
            return stream.join(app.stream("other"), within="1s", how="left").map(lambda pair: pair.left)
        return (
            (stream.window(tumbling("1s")) if kind == "window" else stream)
            .aggregate(n=total())
            .map(lambda row: row["n"])
        )

    app = App("app")
    results(app.stream("in")).map(lambda value: 6 // value).to("out")
    test = app.simulate()
    for key, value in enumerate((0, 2, 0)):
        test.send("in", value, key, run=False)
    for _ in range(2):
        with pytest.raises(AppFailed, match="zbroker app skip"):
            test.advance("1m")
        skip(test)
    test.advance("1m")
    assert values(test) == [3]


@pytest.mark.slow
def test_a_record_that_makes_the_state_too_large_is_set_aside_as_far_as_it_fits() -> None:
    app = App("app", on_error="bad")
    app.stream("in", str).aggregate(n=distinct()).to("out")
    test = app.simulate()
    test.broker.alter_topic("bad", max_batch="4KiB")
    for letter in "abc":
        test.send("in", letter * 3_000_000, "k")
    (record,) = test.read("bad")
    assert (record.value[:3], dict(record.headers)["zbroker.truncated"], values(test)[-1]) == (
        b"ccc",
        b"3000000",
        {"n": 2},
    )


def test_a_cancelled_call_is_set_aside() -> None:
    async def call(_value: int) -> None:
        raise asyncio.CancelledError

    app = App("app", on_error="bad")
    app.stream("in").map(call).to("out")
    with app.simulate() as test:
        test.send("in", 1)
        assert values(test, "bad") == [1]
