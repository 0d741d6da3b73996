"""`python -m bench.probes.untidy` measures each of its goals, and notices wrong rows."""

from __future__ import annotations

import pytest

from bench.harness.worker import ROOT, BenchError
from bench.probes import untidy


@pytest.mark.processes
@pytest.mark.real_starts
@pytest.mark.long
@pytest.mark.keyless("the benchmark has no keys")
def test_every_goal_gets_a_figure(monkeypatch):
    monkeypatch.setattr(untidy, "CALLS", 5)
    results = untidy.PROBE.measure(size=2 * untidy.STRAY_EVERY, runs=1, against=ROOT)
    assert results.failed == []
    assert untidy.GOALS.are_all_measured(results)


def test_a_wrong_or_missing_row_fails_the_check():
    right = untidy.right_answers(untidy.STRAY_EVERY)["mixed, mean by key"]
    untidy.check("mean", right, right)
    for wrong in (right[1:], [[key, mean + 0.01] for key, mean in right]):
        with pytest.raises(BenchError, match="instead of"):
            untidy.check("mean", wrong, right)
