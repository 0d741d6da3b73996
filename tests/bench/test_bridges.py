"""`python -m bench bridges` moves messages through real bridges."""

from __future__ import annotations

import pytest

from bench.probes import bridges


@pytest.mark.processes
@pytest.mark.parametrize(("case", "rows"), [("rep:", 1), pytest.param("", 17, marks=pytest.mark.soak)])
def test_a_figure_for_each_case_and_a_miss_fails(case, rows, capsys, monkeypatch):
    monkeypatch.setattr(bridges, "CASES", [one._replace(target_us=0) for one in bridges.CASES])
    assert bridges.main(["--case", case, "--scale", "0.02", "--runs", "1"]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == rows
    assert all(float(line[42:].split()[0]) > 0 and line.endswith("MISSED") for line in lines[: len(bridges.CASES)])


@pytest.mark.processes
def test_the_recorder_is_measured_beside_a_plain_socket(capsys):
    assert bridges.main(["--case", "recording", "--scale", "0.01", "--runs", "1"]) == 0
    topic, *files = [line[42:].split() for line in capsys.readouterr().out.splitlines()]
    assert len(files) == 2
    for rate, *_, ratio in files:
        assert float(ratio) == pytest.approx(float(topic[0]) / float(rate), rel=0.1, abs=0.01)
