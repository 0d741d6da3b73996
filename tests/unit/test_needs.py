"""Tests are marked by what they need, and one that starts a node without its marker fails."""

from __future__ import annotations

import subprocess

import pytest
from support.needs import needs
from support.tools import need

from zbroker.testing.nodes import free_ports, running_node


class Bench:
    def start(self, folder):
        return [running_node(folder / name) for name in "ab"]


def on_a_bench(folder):
    Bench().start(folder)


def with_java():
    return need("java")


def with_a_port():
    return free_ports()


@pytest.mark.parametrize(
    ("function", "markers"), [(on_a_bench, {"processes"}), (with_java, {"tools"}), (with_a_port, set())]
)
def test_a_function_needs_what_its_helpers_need(function, markers):
    assert needs(function) == markers


@pytest.fixture
def bench():
    return Bench()


def test_a_test_needs_what_its_fixtures_need(bench, request):
    assert request.node.get_closest_marker("processes")


def test_a_node_is_not_started_without_the_marker(tmp_path):
    with pytest.raises(pytest.fail.Exception, match="starts a real node"):
        subprocess.run(["zbroker", "run", tmp_path / "none.yaml"])


@pytest.mark.parametrize(("everything", "outcome"), [("", pytest.skip.Exception), ("1", pytest.fail.Exception)])
def test_a_missing_tool_fails_only_the_full_run(monkeypatch, everything, outcome):
    monkeypatch.setenv("ZBROKER_TEST_ALL", everything)
    with pytest.raises(outcome, match="no-such-program is not installed"):
        need("no-such-program")


@pytest.mark.parametrize("profile", ["calm", "storm"])
@pytest.mark.parametrize("seed", [7, 8])
def test_all_seeds_but_the_first_are_slow(seed, profile, request):
    assert bool(request.node.get_closest_marker("slow")) is (seed == 8)
