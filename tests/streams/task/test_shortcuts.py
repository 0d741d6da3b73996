"""Partial aggregates and shared panes give what a window gives that takes each record by itself."""

from __future__ import annotations

import functools
import itertools
import json
import random

import pytest

from zbroker.streams import App, count, first, fold, greatest, hopping, last, least, mean, quantile, stddev, total
from zbroker.streams.accumulators import add_to_sum, sum_all, sum_of
from zbroker.streams.simulation import START

NUMBERS = (None, float("nan"), 0, 1, -7, 0.1, 0.7, 1e16, -1e16, 2**70, 1e-9)


def results(seed, *, shortcuts):
    """The last result of each window."""
    rng = random.Random(seed)
    fields = {one.__name__: one("x") for one in (total, mean, stddev, least, greatest, first, last)}
    fields |= {"n": count(), "high": quantile(0.9, "x")}
    if not shortcuts:
        fields["fold"] = fold(0, lambda kept, _: kept)
    windows = hopping(rng.choice(("1s", "2500ms", "4s")), every="1s", grace=rng.choice(("0", "700ms")))
    app = App("app")
    app.stream("in").key("k").window(windows, allowed_lateness=rng.choice(("0", "3s"))).aggregate(**fields).to("out")
    with app.simulate() as test:
        for number in range(60):
            time = START + 250 * number - rng.choice((0, 0, 0, 250, 1500, 5000, 9000))
            value = json.dumps({"k": rng.choice("ab"), "x": rng.choice(NUMBERS)})
            test.send("in", value, timestamp=time, run=rng.random() < 0.15)
            if rng.random() < 0.05:
                test.crash()
        test.finish()
        return {(one.key, one.value["start"]): one.value | {"fold": 0} for one in test.read("out")}


def within_precision(row):
    """A sum has about 32 digits. Only beside a huge number are those too few for every digit of the result."""
    largest = max(abs(row["least"] or 0), abs(row["greatest"] or 0))
    if largest < 1e15:
        return row
    return row | {name: pytest.approx(row[name], rel=1e-15, abs=largest * 1e-30) for name in ("total", "mean")}


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 100), marks=pytest.mark.soak)], ids=["few", "many"])
def test_late_records_gaps_and_crashes_change_nothing(seeds):
    for seed in seeds:
        expected = results(seed, shortcuts=False)
        assert expected
        assert results(seed, shortcuts=True) == {key: within_precision(row) for key, row in expected.items()}, seed


def test_a_sum_of_floats_and_large_integers_does_not_depend_on_their_order():
    for items in itertools.permutations((2**70, 2**17 - 1, 2**70 + 1, 0.5, -(2**71))):
        assert sum_of(functools.reduce(add_to_sum, items, 0)) == sum_of(sum_all(list(items))) == 2**17 + 0.5
