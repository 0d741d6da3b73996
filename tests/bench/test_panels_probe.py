"""`python -m bench.probes.panels` measures each of its goals."""

from __future__ import annotations

import pytest

from bench.harness.worker import ROOT
from bench.probes import panels


@pytest.mark.processes
@pytest.mark.real_starts
@pytest.mark.long
@pytest.mark.keyless("the benchmark has no keys")
def test_every_goal_gets_a_figure(monkeypatch):
    monkeypatch.setattr(panels, "WARM_UP_CALLS", 1)
    monkeypatch.setattr(panels, "CALLS", 4)
    results = panels.PROBE.measure(size=3000, runs=1, against=ROOT)
    assert results.failed == []
    assert panels.GOALS.are_all_measured(results)
