"""The Python calls for a record and a batch do not grow unnoticed."""

from __future__ import annotations

import subprocess
import sys

import pytest

from bench.harness.worker import ROOT
from bench.probes import calls


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timed
def test_no_process_makes_more_calls_than_documented() -> None:
    command = [sys.executable, "-m", "bench.probes.calls", "--check", "bench/results/calls.json"]
    for _ in range(3):  # a stalled machine adds ticks and turns to a run, while new calls are in every run
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            break
    assert done.returncode == 0, f"{done.stdout}{done.stderr}If that is intended, run it with --json."


def test_growth_is_named() -> None:
    before = [{"process": "follower", "record": 100, "batch": 100}]
    after = [{"process": "follower", "record": 111, "batch": 105}]
    assert calls.grown(after, before) == ["follower: 111 calls a record, 100 before"]
