"""Late uploads, partial aggregates, panes and many sessions: the results, and what they cost."""

from __future__ import annotations

import random
import sys
from collections import Counter, defaultdict

import pytest
from streams.apps import committed, counts, send_at, times, values

from zbroker.streams import App, InvalidApp, count, distinct, first, greatest, hopping, last, session, total, tumbling
from zbroker.streams.simulation import START


def counting(windows, *, rekey=False, late=None, clock=None, **options):
    app = App("app", late=late, clock=clock)
    stream = app.stream("in", str)
    (stream.key(str) if rekey else stream).window(windows, **options).aggregate(n=count()).to("out")
    return app


def change_to(test, app):
    test.pipelines = app.pipelines()
    test.crash()


def calls_of(action):
    calls = Counter()
    sys.setprofile(lambda _frame, event, _argument: calls.update((event,)))
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls["call"] + calls["c_call"]


@pytest.mark.slow
@pytest.mark.parametrize("rekey", [False, True])
def test_a_device_that_was_offline_gets_corrected_results(rekey):
    test = counting(tumbling("1s", grace="0"), rekey=rekey, clock="shared", allowed_lateness="1h").simulate()
    send_at(test, 0)
    test.advance("30m")
    assert (counts(test), dict(test.state("out"))) == ([("k", 0, 1000, 1)], {})
    test.crash()
    send_at(test, 1, 2, 1000, run=False)
    assert (counts(test), test.warnings) == ([("k", 0, 1000, 3), ("k", 1000, 2000, 1)], [])
    test.advance("61m")
    send_at(test, 3, 4, run=False)
    assert counts(test) == []
    test.advance("5500ms")
    assert committed(test).counts.late == 2


def test_a_window_that_has_gone_does_not_come_back_when_lateness_is_raised():
    test = counting(tumbling("1s", grace="0"), late="late").simulate()
    send_at(test, 0, 1000)
    change_to(test, counting(tumbling("1s", grace="0"), late="late", allowed_lateness="1h"))
    send_at(test, 2000, 1, 1001)
    assert (counts(test), times(test)) == ([("k", 0, 1000, 1), ("k", 1000, 2000, 1), ("k", 1000, 2000, 2)], [1])


def test_sessions_take_no_lateness():
    with pytest.raises(InvalidApp, match="grace="):
        counting(session("1s"), allowed_lateness="1h")


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize(("pause", "moments", "cause"), [("1m", (1,), "idle="), ("0", (9000, 1), "grace=")])
def test_the_warning_names_the_cause_of_a_late_record(pause, moments, cause, rekey):
    test = counting(tumbling("1s"), rekey=rekey, clock="shared").simulate()
    send_at(test, 0)
    test.advance(pause)
    send_at(test, *moments)
    assert [word for word in ("idle=", "grace=", "future") if word in test.warnings[0]] == [cause]


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("clock", ["shared", "key"])
def test_windows_equal_a_plain_model(seed, clock):
    has_key_clocks = clock == "key" and not seed % 2
    rng = random.Random(seed)
    every, grace, lateness = rng.choice((7, 10)), rng.choice((0, 15)), rng.choice((0, 0, 30))
    size = rng.choice((every, 3 * every, 25, 70))
    aggregates = {"n": count(), "sum": total("x"), "peak": greatest("x"), "first": first("x"), "last": last("x")}
    aggregates |= {"kinds": distinct("x")} if seed % 5 == 0 else {}
    app = App("app", clock=clock)
    stream = app.stream("in").key("k") if seed % 2 else app.stream("in")
    windows = hopping(f"{size}ms", f"{every}ms", grace=f"{grace}ms")
    results = stream.window(windows, allowed_lateness=f"{lateness}ms").aggregate(**aggregates)
    (results.changes() if seed % 7 == 0 else results).to("out")
    test, model, highest, late = app.simulate(), defaultdict(list), 0, 0
    own = Counter()
    for number in range(60):
        time, key = START + number * 4 + 100 * (number > 40) - rng.choice((0, 0, 3, 20, 60)), rng.choice("ab")
        test.send("in", {"k": key, "x": number % 9}, key, timestamp=time, run=rng.random() < 0.15)
        if rng.random() < 0.05:
            test.crash()
        highest = max(highest, time)
        starts = [start for start in range(time - size + 1, time + 1) if start % every == 0]
        own[key] = max(own[key], time)
        gone_until = min(highest - lateness, own[key]) if has_key_clocks else highest - lateness
        taken = [start for start in starts if start + size + grace > gone_until]
        late += taken != starts
        for start in taken:
            model[key, start].append((time, number))
    expected = {}
    for (key, start), rows in model.items():
        items = [number % 9 for _, number in sorted(rows)]
        whole = {"n": len(items), "sum": sum(items), "peak": max(items), "first": items[0], "last": items[-1]}
        whole["kinds"] = len(set(items))
        expected[key, start] = {name: whole[name] for name in aggregates} | {"start": start, "end": start + size}
    still_open = [
        result for (key, _), result in sorted(expected.items()) if key == "a" and result["end"] + grace > highest
    ]
    assert test.state("out").get("a", []) == still_open
    test.advance("1m")
    written = test.read("out")
    assert {(record.key, record.value["start"]): record.value for record in written} == expected
    assert len(written) == len(expected) or lateness or seed % 7 == 0 or has_key_clocks
    assert committed(test).counts.late == late
    assert lateness or has_key_clocks or committed(test).counts.state_keys == 0


@pytest.mark.slow
def test_one_partial_aggregate_crosses_the_shuffle_for_many_records():
    test = counting(tumbling("1m"), rekey=True).simulate()
    send_at(test, *range(500), run=False)
    test.finish()
    assert counts(test) == [("k", 0, 60_000, 500)]
    assert committed(test).counts.processed == 1


@pytest.mark.slow
def test_hopping_windows_cost_the_same_however_many_overlap():
    def cost(size):
        test = counting(hopping(f"{size}s", "1s")).simulate()
        send_at(test, *range(0, 400_000, 500), run=False)
        calls = calls_of(test.finish)
        assert sum(result["n"] for result in values(test)) == 800 * size
        return calls

    assert cost(100) < 1.5 * cost(10)


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["in order", "backwards"])
def test_open_sessions_cost_their_number(order):
    def cost(sessions):
        test = counting(session("1s", grace="1d")).simulate()
        send_at(test, *range(0, sessions * 2000, 2000)[::order], run=False)
        calls = calls_of(test.finish)
        assert len(values(test)) == sessions
        return calls

    assert cost(500) < 11 * cost(50)


@pytest.mark.parametrize("seed", range(10))
def test_many_open_sessions_are_those_of_the_sorted_records(seed):
    rng, test = random.Random(seed), counting(session("10ms", grace="1s")).simulate()
    moments = [rng.randrange(600) for _ in range(80)]
    for time in moments:
        send_at(test, time, run=rng.random() < 0.2)
    model = []
    for time in sorted(moments):
        model += [[]] * (not model or time - model[-1][-1] >= 10)
        model[-1].append(time)
    assert [one["n"] for one in test.state("out")["k"]] == list(map(len, model))
    test.advance("1m")
    assert counts(test) == [("k", one[0], one[-1] + 10, len(one)) for one in model]
    assert "k" not in test.state("out")
    assert committed(test).counts.state_keys == 2 * len(model) + 1, "two rows for each closed session, and their size"


@pytest.mark.slow
@pytest.mark.parametrize("windows", [tumbling("1m"), hopping("2m", "1m"), session("1m")])
def test_a_lookup_costs_the_same_however_many_keys_there_are(windows):
    def cost(keys):
        app = App("app")
        app.stream("in").flat_map(range).key(str).window(windows).aggregate(n=count()).to("out")
        test = app.simulate()
        test.send("in", keys)
        state = test.state("out")
        assert state["7"][0]["n"] == 1
        return calls_of(lambda: state["7"])

    assert cost(500) == cost(10)
