"""Failures that users of other stream processors have reported.

Those that need real processes or files are in `tests/streams/test_workers.py`.
"""

from __future__ import annotations

import itertools
import random
import sys
from collections import Counter
from datetime import datetime
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from streams.apps import (
    committed,
    counter,
    counts,
    other_worker,
    send_at,
    step_to_append,
    thaw,
    times,
    values,
    window_counter,
    without_leader,
)

from zbroker.protocol.batch import encode_batch
from zbroker.streams import App, AppFailed, AppSimulation, State, count, hopping, session, total, tumbling
from zbroker.streams.simulation import START

KINDS = {
    "tumbling": tumbling("1m"),
    "hopping": hopping("2m", "1m"),
    "session": session("1m"),
    "day": tumbling("1d", tz="UTC"),
}


def send_many(test: AppSimulation, keys: range, time: int = 0, value: bytes = b"1", partition: int = 0) -> None:
    rows = [(0, b"%d" % key, value, ()) for key in keys]
    test.broker.append("in", partition, encode_batch(rows, base_timestamp=START + time, max_timestamp=START + time))


def hoarder(**options: Any) -> App:
    app = App("app", **options)

    @app.each(app.stream("in", bytes))
    def keep(value: bytes, kept: State[bytes]) -> None:
        kept.value = value

    return app


def joined(records: list[tuple[str, int]], *, live: bool = True, sides: str = "ab", **options: Any) -> AppSimulation:
    """A join of the topics `a` and `b`, after records whose values are their times."""
    app = App("app", late="late")
    app.stream(sides[0]).join(app.stream(sides[1]), **options).map(list).to("out")
    test = app.simulate()
    for topic, time in records:
        test.send(topic, time, "k", timestamp=START + time, run=live)
    return test


@pytest.mark.slow
def test_a_rebalance_at_each_step_of_a_restore() -> None:
    """quix-streams #1067"""
    test = counter().simulate()
    test.run()
    tasks = set(test.manager.tasks)
    for steps in range(1, 30):
        test.crash()
        test.send("in", steps, "k", run=False)
        for _ in range(steps):
            test.step()
        test.manager.assign(())
        test.manager.assign(tasks)
        test.advance("1s")
        assert values(test) == [[steps, steps]]


@pytest.mark.parametrize("policy", ["raise", "earliest"])
def test_input_that_retention_has_deleted_is_an_error_or_a_stated_jump(policy: str) -> None:
    """quix-streams #1114"""
    test = counter(on_out_of_range=policy).simulate()
    test.run()
    test.crash()
    for number in range(3):
        test.send("in", number, "k", run=False)
    test.broker.logs["in"][0].start = 2
    if policy == "raise":
        with pytest.raises(AppFailed, match=r"in/0 cannot be read.*on_out_of_range"):
            test.run()
    else:
        assert values(test) == [[2, 1]]
        assert "going on at offset 2" in test.warnings[0]


@pytest.mark.slow
def test_a_state_of_ten_times_the_memory_is_restored() -> None:
    """faust #74"""
    test = hoarder(memory="1MiB").simulate()
    for first in range(0, 1000, 100):
        send_many(test, range(first, first + 100), value=bytes(11_000))
    test.run()
    test.crash()
    assert sum(map(len, test.state("keep").values())) == 11_000_000


@pytest.mark.parametrize("end", ["killed", "killed, and its requests lost", "frozen"])
@pytest.mark.slow
@pytest.mark.long
def test_a_worker_may_end_at_every_step(end: str) -> None:
    """faust #517, #323, #177"""
    app = window_counter(tumbling("1s", grace="0"), rekey=True)
    for steps in itertools.count():
        with app.simulate() as test:
            send_at(test, 0, 1, 1000, 2, 2000, run=False)
            is_busy = all(test.step() for _ in range(steps))
            test.manager.step()
            if end == "killed, and its requests lost":
                test.host.requests.clear()
            frozen = other_worker(test, app)
            test.run()
            send_at(test, 2001, run=False)
            if end == "frozen":
                thaw(test, frozen)
            test.finish()
            assert (counts(test), times(test)) == ([("k", 0, 1000, 2), ("k", 1000, 2000, 1), ("k", 2000, 3000, 2)], [2])
            assert frozen.error is None
        if not is_busy:
            break
    assert steps > 30


def test_a_worker_that_sleeps_through_a_rebalance_commits_nothing() -> None:
    """aiokafka #844"""
    test = (app := counter()).simulate()
    test.run()
    sleeper = other_worker(test, app)
    test.send("in", 1, "k")
    test.send("in", 2, "k")
    thaw(test, sleeper)
    assert (sleeper.tasks, committed(test).counts.processed, values(test)) == ({}, 2, [[1, 1], [2, 2]])


def test_a_kill_before_the_first_commit_skips_nothing() -> None:
    """bytewax #181"""
    test = counter().simulate()
    test.run()
    test.send("in", 1, "k", run=False)
    step_to_append(test, "commits")
    test.host.requests.clear()
    test.crash()
    assert values(test) == [[1, 1]]


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(1, 20), st.integers(0, 30), st.integers(0, 10**9), st.lists(st.integers(0, 99), max_size=20))
def test_hopping_windows_of_any_size_hop_and_origin(hop: int, more: int, origin: int, moments: list[int]) -> None:
    """bytewax #413"""
    size = hop + more
    test = window_counter(hopping(f"{size}ms", f"{hop}ms", offset=f"{origin}ms")).simulate()
    send_at(test, *moments, run=False)
    test.finish()
    model = Counter(
        start for at in moments for start in range(at - size + 1, at + 1) if (START + start - origin) % hop == 0
    )
    assert counts(test) == [("k", start, start + size, n) for start, n in sorted(model.items())]


def test_a_join_finds_the_same_pairs_with_its_sides_swapped() -> None:
    """bytewax #406"""
    records = [("a", 0), ("b", 5), ("a", 10), ("b", 16)]
    assert values(joined(records, within="5ms")) == [[0, 5], [10, 5]]
    assert values(joined(records, within="5ms", sides="ba")) == [[5, 0], [5, 10]]


@pytest.mark.slow
@pytest.mark.parametrize(("partitions", "rekey"), [(1, False), (4, False), (4, True)])
@pytest.mark.parametrize("seconds", [1, 60])
def test_one_record_and_then_silence_gives_a_result(seconds: int, partitions: int, rekey: bool) -> None:
    """quix-streams #790, streamiz #445: within the rest of the window, its grace and `idle`."""
    test = window_counter(tumbling(f"{seconds}s", grace="1s"), rekey=rekey, idle="5s").simulate(partitions=partitions)
    send_at(test, 0)
    test.advance(f"{seconds + 1}s")
    assert counts(test) == []
    test.advance("5s")
    assert counts(test) == [("k", 0, seconds * 1000, 1)]


@pytest.mark.slow
def test_a_replay_of_a_day_gives_what_the_day_gave() -> None:
    """sql-flow PR #234"""
    found = []
    for live in (True, False):
        test, rng = (
            window_counter(tumbling("1h", grace="10m"), rekey=True, idle="6h").simulate(partitions=2),
            random.Random(1),
        )
        for minute in range(0, 1440, 10):
            send_at(
                test,
                (minute - rng.choice((0, 0, 5, 90))) * 60_000,
                key=rng.choice("abc"),
                partition=rng.randrange(2),
                run=live,
            )
            test.host.seconds += 600 * live
        test.finish()
        found.append((counts(test), times(test)))
    assert found[0] == found[1]
    assert all(found[0])


@pytest.mark.parametrize("live", [True, False])
def test_lateness_is_exact_to_the_millisecond(live: bool) -> None:
    """quix-streams #700, #728"""
    test = window_counter(tumbling("1s", grace="100ms")).simulate()
    send_at(test, 999, 1000, 1099, 998, 1100, 997, 1000, -50_000, run=live)
    test.finish()
    assert (counts(test), times(test)) == ([("k", 0, 1000, 2), ("k", 1000, 2000, 4)], [-50_000, 997])


@pytest.mark.parametrize("clock", [None, "shared"])
def test_the_defaults_show_a_result_in_seconds_and_say_what_is_late(clock) -> None:
    """KAFKA-8504"""
    app = App("app", clock=clock, history=0)
    app.stream("in", str).window(tumbling("1s")).aggregate(n=count()).to("out")
    test = app.simulate()
    send_at(test, 0)
    test.advance("6s")
    assert counts(test) == [("k", 0, 1000, 1)]
    if clock is None:
        send_at(test, 3000, 6000)  # only now has the window left the history
    send_at(test, 1, 2, 3)
    test.advance("61s")
    assert [line.split(";")[0] for line in test.warnings] == [f"task out/0: late records: {n}" for n in (1, 2)]


def day_of(zone: str, moment: str) -> dict[str, int]:
    test = window_counter(tumbling("1d", tz=zone)).simulate()
    test.send("in", "x", "k", timestamp=datetime.fromisoformat(moment))
    test.finish()
    return values(test)[0]


@pytest.mark.parametrize(("zone", "offset"), [("Europe/Berlin", "+02:00"), ("Asia/Kolkata", "+05:30")])
def test_a_day_begins_at_local_midnight(zone: str, offset: str) -> None:
    """risingwave #14772, ksql #4460"""
    midnight = datetime.fromisoformat(f"2025-06-02T00:00{offset}").timestamp() * 1000
    assert day_of(zone, "2025-06-01T23:00Z")["start"] == midnight


@pytest.mark.parametrize(("day", "hours"), [("2025-03-30", 23), ("2025-10-26", 25)])
def test_days_on_which_the_clocks_change(day: str, hours: int) -> None:
    """kestra #18312"""
    window = day_of("Europe/Berlin", f"{day}T12:00Z")
    assert window["end"] - window["start"] == hours * 3_600_000


def test_no_match_is_said_only_after_window_and_grace_and_is_final() -> None:
    """KAFKA-10847"""
    options = {"within": "10ms", "grace": "5ms", "how": "left"}
    assert values(joined([("a", 0), ("b", 15), ("a", 30), ("b", 10)], **options)) == [[0, 10]]
    test = joined([("a", 0), ("b", 16), ("a", 30), ("b", 10)], **options)
    assert (values(test), times(test)) == ([[0, None]], [10])


@settings(max_examples=60)
@given(
    st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 6), st.integers(0, 5)), max_size=15),
    st.sampled_from([(0, 0), (0, 7), (7, 0), (3, 9)]),
    st.sampled_from(["inner", "left"]),
    st.booleans(),
)
@pytest.mark.slow
def test_joins_with_one_sided_windows_and_records_out_of_order(
    steps: list[Any], span: Any, how: str, live: bool
) -> None:
    """KAFKA-13721, -15417, -16123, -19536"""
    clock = itertools.accumulate(pause for _, pause, _ in steps)
    records = [(topic, now - delay) for (topic, _, delay), now in zip(steps, clock, strict=True)]
    test = joined(records, live=live, before=f"{span[0]}ms", after=f"{span[1]}ms", grace="5ms", how=how)
    test.finish()
    lefts, rights = ([time for topic, time in records if topic == side] for side in "ab")
    matches = {left: [right for right in rights if -span[0] <= right - left <= span[1]] for left in lefts}
    model = [(left, right) for left in lefts for right in matches[left] or [None] * (how == "left")]
    assert (Counter(map(tuple, values(test))), times(test)) == (Counter(model), [])
    test.advance("10s")
    assert committed(test).counts.state_keys <= 1  # the serial number


def test_rows_that_arrive_and_expire_in_one_commit() -> None:
    """SPARK-38684"""
    records = [("a", 0), ("b", 1), ("a", 20), ("a", 9000), ("b", 9000)]
    test = joined(records, live=False, within="5ms", how="left")
    assert values(test) == [[0, 1], [9000, 9000], [20, None]]
    assert len(test.broker.logs["out"][0].batches) == 1


@pytest.mark.parametrize("running", [False, True])
def test_a_table_is_read_to_its_end_first(running: bool) -> None:
    """timeplus proton #1188"""
    app = App("app")
    app.stream("in").join(app.table("users")).map(list).to("out")
    test = app.simulate()
    if running:
        test.run()
    with without_leader(test, "users"):
        test.send("users", 2, "k", timestamp=START + 1000)
        test.send("in", 1, "k")
    test.advance("1s")
    assert values(test) == [[1, 2]]


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 7])
def test_totals_do_not_depend_on_the_partitions(partitions: int) -> None:
    """faust #172"""
    test = window_counter(tumbling("1s", grace="0"), rekey=True).simulate(partitions=partitions)
    for number in range(60):
        test.send("in", "ab"[number % 2], timestamp=START + 100 * number)
    test.finish()
    assert counts(test) == [(key, start, start + 1000, 5) for key in "ab" for start in range(0, 6000, 1000)]


@pytest.mark.parametrize("kind", KINDS)
def test_a_restart_in_the_middle_of_a_window(kind: str) -> None:
    """faust #185"""
    test = window_counter(KINDS[kind]).simulate()
    for time in (0, 1):
        send_at(test, time)
        test.crash()
    test.advance("2d")
    assert [n for *_, n in counts(test)] == [2] * (1 + (kind == "hopping"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_closed_windows_and_sent_results_are_freed(kind: str) -> None:
    """robinhood/faust #44, #383"""
    test, sizes = window_counter(KINDS[kind]).simulate(), set()
    for number in range(10, 20):
        send_many(test, range(number * 200, number * 200 + 200), time=(number - 20) * 2 * 86_400_000)
        test.run()
        (task,) = test.manager.tasks.values()
        store = task.processor.store
        sizes.add((len(store.local.scan(b"", b"\xff")), store.cache_size, len(store.values), task.outbox.size))
    assert len(sizes) == 1


@pytest.mark.slow
def test_a_hundred_tasks_share_one_limit_of_memory() -> None:
    """kafka PR #12925"""
    with hoarder(memory="2MiB").simulate(partitions=100) as test:
        for partition in range(100):
            send_many(test, range(100 * partition, 100 * partition + 100), value=bytes(1000), partition=partition)
        test.run()
        tasks = test.manager.tasks.values()
        assert sum(task.progress.counts.state_bytes for task in tasks) > 10_000_000
        assert 0 < sum(sum(map(sys.getsizeof, task.processor.store._cache.values())) for task in tasks) <= 1 << 20


def test_an_output_topic_has_no_markers() -> None:
    """risingwave #24717"""
    test = counter().simulate()
    for number in range(3):
        test.send("in", number, "k")
        test.crash()
    assert ([record.offset for record in test.read("out")], test.broker.logs["out"][0].end) == ([0, 1, 2], 3)


@pytest.mark.slow
def test_the_engine_has_a_budget_of_calls_for_a_record() -> None:
    """bytewax PR #418, #414. Calls are counted, because times on a busy machine say nothing."""
    app, calls = App("app"), Counter()
    app.stream("in").window(tumbling("1m")).aggregate(n=count(), sum=total("x")).to("out")
    test = app.simulate()
    test.run()
    for _ in range(50):
        send_many(test, range(200), value=b'{"x": 1}')
    sys.setprofile(lambda _frame, event, _argument: calls.update((event,)))
    try:
        test.run()
    finally:
        sys.setprofile(None)
    assert committed(test).counts.processed == 10_000
    assert calls["call"] < 2 * 10_000  # one reads the field
    assert calls["c_call"] < 11 * 10_000
