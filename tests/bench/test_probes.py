"""The probes inside zbroker's processes still fit its code."""

from __future__ import annotations

import argparse

import pytest

from bench.probes import calls, probed, stages


def test_a_run_in_which_no_second_counts_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    parser = argparse.ArgumentParser()
    probed.add_seconds_option(parser, 6)
    with pytest.raises(SystemExit):
        parser.parse_args(["--seconds", "2"])
    assert "it is at least 3" in capsys.readouterr().err


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.parametrize(("nodes", "usual"), [(1, False), (3, False), (1, True), (3, True)])
def test_every_stage_is_found(nodes: int, usual: bool) -> None:
    found = stages.measure(nodes, seconds=4, usual=usual)
    way, _ = stages.way_and_rate(nodes, usual=usual)
    assert all(len(found[name]) > len(found["whole"]) / 2 for name, _ in way)


@pytest.mark.soak
@pytest.mark.processes
def test_the_traced_records_take_the_fast_paths() -> None:
    functions = {call.partition(":")[2] for loads in calls.measure().values() for call in loads["record"]}
    assert {"Sender.predict_request", "Leader.commit_ahead", "SubscriptionState.hand_out_whole"} <= functions
