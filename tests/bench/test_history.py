"""`python -m bench history` archives and queries real records."""

from __future__ import annotations

import pytest

from bench.probes import history


@pytest.mark.soak
def test_a_figure_for_each_case_and_a_miss_fails(capsys):
    status = history.main(["--scale", "0.1", "--runs", "1"])
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 10
    assert all(float(line[44:].split()[0].replace(",", "")) > 0 for line in lines)
    assert bool(status) == any(line.endswith("MISSED") for line in lines)
