"""Whole clusters from seeds: clients at work while everything goes wrong, then healing, then judgement.

A failing seed says how to run it again. `PYTHONPATH=tests python -m simulation --help` runs more seeds.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from simulation.faults import PROFILES, Faults
from simulation.run import Simulation, simulate
from support.seeds import seeds

from zbroker.testing.simulator.cluster import SimulatedCluster

SEEDS = 2
"""Of each profile: whoever changes what is decided here runs hundreds, by the command above."""
MARKS = {"mixed": ()} | dict.fromkeys(
    ["damage", "unreadable", "dark", "lying", "late-mixed", "packs", "cards", "erasing"], pytest.mark.slow
)
"""The profiles that CI runs."""


@pytest.mark.parametrize("seed", seeds(SEEDS, first=1000))
@pytest.mark.parametrize("profile", [pytest.param(name, marks=MARKS.get(name, pytest.mark.long)) for name in PROFILES])
def test_a_cluster_keeps_its_promises_whatever_happens(profile: str, seed: int, pytestconfig: pytest.Config) -> None:
    result = simulate(seed, profile)
    again = f"PYTHONPATH=tests python -m simulation --profile {profile} --replay {seed}"
    again += " --keys" * pytestconfig.getoption("keys")
    assert not result.problems, "\n".join([*result.problems, result.place, again])


@pytest.mark.parametrize(
    "profile", [pytest.param(name, marks=pytest.mark.slow if name == "calm" else pytest.mark.soak) for name in PROFILES]
)
def test_segments_are_packed_and_read_under_every_profile(profile: str) -> None:
    """Some seeds have only large segments, or too few records. In the late profiles, readers are rarely behind."""
    for seed in range(40):
        result = simulate(seed, profile, queues=False)
        assert not result.problems
        if {"packs-lossless exchanges", "packs-lossless served"} <= result.checks.keys():
            return
    pytest.fail("no seed has packed a segment and served a pack")


@pytest.mark.slow
def test_a_cluster_with_keys_serves_a_user_with_few_rights() -> None:
    simulation = Simulation(1000, nodes=3, seconds=3.0, group=True, queues=True, keys=True)
    assert not simulation.run().problems
    for machine in simulation.cluster.up:
        assert not machine.broker.authorizer.user_of(simulation.producers[0].key).admin


@pytest.mark.slow
@pytest.mark.long
def test_every_check_is_made_and_every_outcome_is_met() -> None:
    """A check that never runs finds nothing."""
    checks: dict[str, int] = {}
    outcomes: dict[str, int] = {}
    for seed in range(16):  # only about one seed in five truncates a replica
        result = simulate(seed, "mixed", nodes=3, queues=False)
        for name, count in result.checks.items():
            checks[name] = checks.get(name, 0) + count
        for name, count in result.outcomes.items():
            outcomes[name] = outcomes.get(name, 0) + count
    expected = {
        "committed-on-isr members",
        "log-matching records",
        "committed-on-isr joined",
        "safe-truncation cuts",
        "bytes-kept cuts",
        "longest-log recoveries",
        "packs-lossless exchanges",
        "packs-lossless served",
        "committed-reads served",
        "election-safety vote states",
        "election-safety complete",
        "election-safety leaders",
        "election-safety majorities",
        "group-safety handed",
        "group-safety owners",
        "group-safety positions",
        "group-safety refusals",
        "durability acknowledged",
        "leader-answers answers",
        "leader-answers out of range",
    }
    assert set(checks) == expected
    assert all(checks.values())
    assert set(outcomes) == {"ok", "fail", "unknown"}


def test_every_fault_of_the_atlas_has_its_method() -> None:
    for profile in PROFILES.values():
        faults = Faults(SimulatedCluster(), profile)
        for fault in profile.weights:
            assert callable(faults.find(fault))


TESTS = Path(__file__).parents[1]
DIGESTS = """
from simulation.run import simulate
for seed, profile in ((1, "storm"), (3, "churn")):
    print(simulate(seed, profile, queues=profile == "churn", transactions=profile == "storm").digest)
"""


@pytest.mark.slow
@pytest.mark.long
def test_a_seed_is_the_same_run_under_any_hash_seed() -> None:
    found = set()
    for hash_seed in ("0", "4242"):
        done = subprocess.run(
            [sys.executable, "-c", DIGESTS],
            cwd=TESTS,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True, text=True, check=True, timeout=100,
        )  # fmt: skip
        found.add(done.stdout)
    assert len(found) == 1, found
    assert len(set(found.pop().split())) == 2


def test_what_is_wrong_is_told_with_the_way_to_see_it_again() -> None:
    """A run that fails keeps what led to it."""
    simulation = Simulation(1, "calm", nodes=3, seconds=1.0)
    simulation.invariants.committed_log("metadata").leaders[0] = ("nobody", 0)
    result = simulation.run()
    assert "two leaders of epoch 0 of metadata" in result.problems[0]
    assert result.place
    assert result.transcript
