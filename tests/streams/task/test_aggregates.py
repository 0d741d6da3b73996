"""Aggregates give the right number, or say why they cannot."""

from __future__ import annotations

import json
import math
import random
import statistics
from decimal import Decimal
from functools import partial, reduce

import pytest
from streams.apps import commit_log, committed, values

from zbroker.streams import (
    App,
    InvalidApp,
    State,
    codec,
    count,
    distinct,
    first,
    greatest,
    hopping,
    last,
    least,
    mean,
    quantile,
    session,
    stddev,
    top,
    total,
    tumbling,
)
from zbroker.streams.simulation import START


def result_of(items, *, live=False, rekey=False, **aggregates):
    app = App("app")
    stream = app.stream("in")
    (stream.key("k") if rekey else stream).window(tumbling("1m")).aggregate(**aggregates).to("out")
    test = app.simulate()
    for item in items:
        test.send("in", json.dumps({"k": "k", "x": item}), "k", run=live)
    test.finish()
    (result,) = values(test)
    return {name: result[name] for name in aggregates}


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("place", range(3))
def test_nan_is_left_out_as_none_is(place, rekey):
    kinds = (total, mean, least, greatest, first, last, stddev)
    aggregates = {kind.__name__: kind("x") for kind in kinds} | {"median": quantile(0.5, "x")}
    if not rekey:
        aggregates |= {"top": top(2, "x"), "distinct": distinct("x")}
    items = [1.0, 5.0]
    expected = result_of(items, **aggregates)
    items.insert(place, math.nan)
    assert result_of(items, rekey=rekey, **aggregates) == expected
    assert (expected["mean"], expected["least"], expected["median"]) == (3, 1, 3)


CALCULATING = {kind.__name__: kind("x") for kind in (total, mean, stddev)} | {"median": quantile(0.5, "x")}
RANKING = {"least": least("x"), "greatest": greatest("x")}


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("place", [0, 2])
@pytest.mark.parametrize("odd", ["unavailable", "", "9,5", [7], {"c": 7}, math.inf, -math.inf, 10**400], ids=type)
def test_a_value_of_another_kind_affects_only_its_record(odd, place, rekey):
    aggregates = CALCULATING | RANKING | ({} if rekey else {"top": top(2, "x")})
    items = [1.5, 5]
    expected = result_of(items, **aggregates)
    items.insert(place, odd)
    assert result_of(items, rekey=rekey, live=True, n=count(), **aggregates) == expected | {"n": 3}


@pytest.mark.parametrize("rekey", [False, True])
def test_a_number_as_text_counts_as_in_queries(rekey):
    found = result_of(["9.5", "100.25", 20, "007", "n/a"], rekey=rekey, total=total("x"), **RANKING)
    assert found == {"total": 129.75, "least": "007", "greatest": "100.25"}


@pytest.mark.parametrize("rekey", [False, True])
def test_a_bool_ranks_behind_numbers(rekey):
    assert result_of([True, -3, -4], rekey=rekey, **RANKING) == {"least": -4, "greatest": -3}


def test_a_text_within_a_tuple_affects_only_its_record():
    best = top(1, by=lambda row: (row["x"], row["k"]))
    assert result_of(["n/a", 2, None, 1], best=best) == {"best": [{"k": "k", "x": 2}]}


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize(
    ("items", "expected"),
    [
        ([17, "17", 17.0], 1), ([1.1, "1.1"], 1), ([True, "true"], 1), ([2**62 + 1, str(2**62 + 1), 2**62], 2),
        ([17, "17.0"], 2), ([1.1, "1.10"], 2), ([7, "007"], 2), ([0, "-0"], 2), ([True, 1], 2),
        ([*range(150), *map(str, range(200))], 200),
    ],
)  # fmt: skip
def test_values_are_equal_as_in_queries(items, expected, live):
    assert result_of(items, live=live and len(items) < 9, it=distinct("x")) == {"it": expected}


def test_lists_and_objects_are_distinct_values():
    assert result_of([[1], {"a": 1, "b": 2}, {"b": 2, "a": 1}, [1], 1], it=distinct("x")) == {"it": 3}


def test_numbers_near_the_end_of_floats_stop_nothing():
    assert result_of([10**308, 10**308, 1.5], it=total("x"), n=count()) == {"it": None, "n": 3}
    assert result_of([1.7e308, -1.7e308], it=stddev("x")) == {"it": None}


def test_decimals_and_floats_add_up_in_any_order():
    for items in (["0.1", 0.2], [0.2, "0.1"]):
        exact = total(lambda row: Decimal(row["x"]) if type(row["x"]) is str else row["x"])
        assert Decimal(result_of(items, it=exact)["it"]) == Decimal("0.3")


def test_a_list_in_a_sum_is_named_with_a_way_out():
    app = App("app")
    app.stream("in").aggregate(x=total()).to("out")
    test = app.simulate()
    test.send("in", [1, 5], "k")
    assert "declare its field as numpy.ndarray" in test.warnings[0]


@pytest.mark.parametrize("texts", [("0009", "0010"), ("2026-01-09", "2026-01-10"), ("1e10", "2000"), ("a10", "a9")])
def test_text_whose_order_is_not_in_doubt_has_a_greatest(texts):
    assert result_of(texts, it=greatest("x")) == {"it": texts[1]}


@pytest.mark.slow
@pytest.mark.parametrize(("live", "rekey"), [(False, False), (False, True), (True, True)])
def test_sums_and_deviations_have_the_same_digits_however_records_are_grouped(live, rekey):
    assert result_of([0.1] * 10, live=live, rekey=rekey, it=total("x")) == {"it": 1}
    rng = random.Random(1)
    items = [1e9 + rng.random() for _ in range(60)]
    found = result_of(items, live=live, rekey=rekey, total=total("x"), stddev=stddev("x"))
    assert found == {"total": math.fsum(items), "stddev": statistics.stdev(items)}


def test_one_value_has_no_deviation_and_no_value_no_quantile():
    assert result_of([1], it=stddev("x")) == result_of([None], it=quantile(0.5, "x")) == {"it": None}


DRAWS = {
    "few": (lambda rng: rng.randrange(500) / 10, 1e-12),
    "close together": (lambda rng: rng.gauss(1013, 2), 1e-4),
    "both signs": (lambda rng: rng.gauss(0, 1), 0.008),
    "long tail": (lambda rng: rng.lognormvariate(0, 3), 0.008),
}


@pytest.mark.parametrize("kind", DRAWS)
def test_a_quantile_keeps_its_error_and_its_size(kind):
    (draw, error), rng = DRAWS[kind], random.Random(2)
    items = [draw(rng) for _ in range(10_001)]
    median = quantile(0.5)
    whole, *parts = (reduce(median.add, part, median.initial()) for part in (items, items[:30], items[30:]))
    assert median.merge(*parts) == whole
    assert len(codec.pack(whole)) < 10_000
    items.sort()
    for rank in (0, 100, 2500, 5000, 9900, 10_000):
        assert quantile(rank / 10_000).result(whole) == pytest.approx(items[rank], rel=error)


WITHOUT_ROWS = {
    "a window too": lambda stream: stream.aggregate(n=count()).window(tumbling("1h")).aggregate,
    "leave ttl= out": lambda stream: partial(stream.aggregate(n=count()).aggregate, ttl="1d"),
    "final results": lambda stream: (
        stream.window(tumbling("1m")).aggregate(n=count()).changes().window(session("1h")).aggregate
    ),
}


@pytest.mark.parametrize("advice", WITHOUT_ROWS)
@pytest.mark.parametrize("aggregate", [count(), total("n"), mean("n")])
def test_updates_are_not_added_up_where_they_cannot_replace_each_other(advice, aggregate):
    with pytest.raises(InvalidApp, match=f"replace each other.*{advice}"):
        WITHOUT_ROWS[advice](App("app").stream("in"))(newest=last("n"), sum=aggregate)


@pytest.mark.usefixtures("flaws_ignored")
def test_what_may_be_right_over_updates_runs():
    def growth(row, before: State[int]):
        yield row["n"] - (before.value or 0)
        before.value = row["n"]

    app = App("app")
    counts = app.stream("in").aggregate(n=count())
    counts.process(growth).key(lambda _: "all").aggregate(n=total()).to("out")
    counts.key(lambda _: "all").aggregate(n=greatest("n")).to("most")
    test = app.simulate()
    for key in "aab":
        test.send("in", 1, key)
    assert (values(test)[-1], values(test, "most")[-1]) == ({"n": 3}, {"n": 2})


def test_a_new_member_of_a_large_set_costs_a_few_bytes():
    app = App("app")
    app.stream("in").flat_map(list).aggregate(n=distinct()).to("out")
    test = app.simulate()
    test.send("in", list(range(3000)), "k")
    test.crash()
    test.run()
    before = len(commit_log(test).batches)
    test.send("in", [7, 7.0, 3000, 3000], "k")
    assert values(test) == [{"n": 3000}, {"n": 3001}]
    assert sum(batch.header.uncompressed_size for batch in commit_log(test).batches[before:]) < 2000


@pytest.mark.parametrize("windows", [tumbling("1s"), hopping("2s", "1s"), session("10ms")])
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("clock", ["shared", "key"])
def test_large_sets_are_merged_and_freed(windows, live, clock, monkeypatch):
    monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", 0)
    monkeypatch.setattr("zbroker.streams.operators.row_history.EDGES_BYTES", 0)
    app = App("app", clock=clock, history=0)
    app.stream("in").flat_map(lambda ends: range(*ends)).window(windows).aggregate(n=distinct()).to("out")
    test = app.simulate()
    for time, ends in ((0, (0, 300)), (16, (200, 600)), (32, (590, 610)), (8, (0, 1)), (24, (0, 1))):
        test.send("in", ends, "k", timestamp=START + time, run=live)
    test.advance("1m")
    assert {result["n"] for result in values(test)} == {610}
    assert committed(test).counts.state_keys <= 5  # the count of sets, and the history's totals


def test_text_among_numbers_is_left_out_in_hopping_windows():
    app = App("app", on_error="bad")
    app.stream("in").window(hopping("2s", "1s")).aggregate(peak=greatest("x")).to("out")
    test = app.simulate()
    for time, x in ((0, 1), (1000, "broken"), (1001, 2)):
        test.send("in", {"x": x}, "k", timestamp=START + time)
    test.finish()
    assert ([result["peak"] for result in values(test)], values(test, "bad")) == ([1, 2, 2], [])


def test_totals_through_topics_are_refused_in_any_order_of_the_pipelines():
    app = App("app")
    app.stream("copy").aggregate(sum=total("n")).to("out")
    app.stream("counts").to("copy")
    app.stream("in").aggregate(n=count()).to("counts")
    with pytest.raises(InvalidApp, match=r"sum=total\(n\) gets results that replace each other"):
        app.simulate()
