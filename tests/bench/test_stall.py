"""`python -m bench.probes.stall` kills a real node under both clients."""

import pytest

from bench.probes import stall


@pytest.mark.processes
@pytest.mark.long
def test_a_figure_for_each_client_and_a_miss_fails(capsys, monkeypatch):
    monkeypatch.setattr(stall, "BEHIND_MAX_S", -1000)
    assert stall.main(["--kills", "1", "--without-nats"]) == 1
    *figures, verdict = capsys.readouterr().out.splitlines()
    assert [line[:40].strip() for line in figures] == [stall.EXAMPLE, stall.PYTHON]
    assert all(float(line[40:].split()[0]) > 0 for line in figures)
    assert verdict.endswith("MISSED")
