"""The probes inside zbroker's processes still fit its code, and their times add up."""

from __future__ import annotations

import argparse

import pytest

from bench import call_times, probed, stages

MS = 1_000_000


def test_calls_are_a_tree_in_order_whose_times_add_up_to_the_cpu_time() -> None:
    due = [0, MS, 2 * MS, 3 * MS]
    record = [("run", 10, False), ("run write", 20, True), ("run push", 30, True), ("run write", 40, True)]
    intervals = [(start + step, *each) for start in due[:3] for step, each in enumerate(record)]
    intervals += [(MS + 10, "run tick", 5000, True), (MS + 11, "run push", 5000, False)]  # only in one record of three
    calls = call_times.calls_of([intervals], due, python_us=200)
    assert list(call_times.lines(calls))[1:] == [
        "   200.0   20.0  run",
        "   120.0  120.0    write (2 times)",
        "    60.0   60.0    push",
    ]


def test_a_run_in_which_no_second_counts_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    parser = argparse.ArgumentParser()
    probed.add_seconds_option(parser, 6)
    with pytest.raises(SystemExit):
        parser.parse_args(["--seconds", "2"])
    assert "it is at least 3" in capsys.readouterr().err


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, 3])
def test_every_stage_is_found(nodes: int) -> None:
    found = stages.measure(nodes, seconds=4)
    assert all(len(found[name]) > len(found["whole"]) / 2 for name, _ in stages.STAGES[nodes])


@pytest.mark.soak
def test_the_traced_records_take_the_fast_paths() -> None:
    functions = {call["function"] for row in call_times.measure(1, seconds=5) for call in row["calls"]}
    assert {"Sender.predict_request", "Leader.commit_ahead", "SubscriptionState.hand_out_whole"} <= functions
