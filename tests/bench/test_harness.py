"""The frame, with systems that are made up: they take turns, failures count, who cannot do something says why."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from bench import scenarios
from bench.__main__ import choose, main
from bench.harness.results import Results, ratio
from bench.harness.session import Case, Environment, Plan, Session
from bench.harness.worker import BenchError
from bench.peers import facts, known
from bench.peers.base import Client, Deployment, Unsupported
from bench.probes import costs, model
from bench.report import figures
from bench.report.table import lines

ONE, THREE = Deployment(1, "never"), Deployment(3, "never")


class Servers:
    servers = "nowhere:1"

    def __init__(self, log: list[str], name: str, deployment: Deployment) -> None:
        self._log, self._name, self.deployment = log, name, deployment

    def __enter__(self) -> Servers:
        self._log.append(f"{self._name} starts")
        return self

    def __exit__(self, *_: object) -> None:
        self._log.append(f"{self._name} ends")


class System:
    """One with a single client, whose server notes when it starts and ends."""

    by_topic = frozenset()

    def __init__(self, name: str, log: list[str]) -> None:
        self.name = self.title = name
        self.clients = (Client("c", (), frozenset({"work"})),)
        self._log = log

    def start(self, folder: Path, deployment: Deployment, *, wait: bool = True) -> Any:
        if deployment.nodes > 1 and self.name == "other":
            raise Unsupported("it has one node")
        return Servers(self._log, f"{self.name} {deployment.nodes}", deployment)


def session(measures: dict[str, Any], runs: int = 2, deployment: Deployment = ONE) -> tuple[Results, list[str]]:
    log: list[str] = []

    def measure(environment: Environment, client: Client) -> dict[str, float]:
        log.append(environment.system.name)
        found: dict[str, float] = measures[environment.system.name]()
        return found

    systems: Any = [System("zbroker", log), System("other", log)]
    results = Results()
    case = Case("work", "some", deployment, "work", measure)
    kept: list[int] = []
    Session(
        Plan(runs=runs),
        systems,
        [case],
        results,
        lambda _line: None,
        lambda: kept.append(len(results.rows)),
    ).run()
    assert len(kept) == runs * len(systems), "after every turn"
    return results, log


def test_systems_take_turns_and_ratios_are_of_the_same_run() -> None:
    mine, others = iter([100.0, 900.0, 10.0]), iter([50.0, 300.0, 10.0])
    results, log = session(
        {
            "zbroker": lambda: {"records/s": next(mine)},
            "other": lambda: {"records/s": next(others)},
        },
        runs=3,
    )
    first = ["zbroker 1 starts", "zbroker", "other 1 starts", "other"]
    assert log == first + ["zbroker", "other"] * 2 + ["other 1 ends", "zbroker 1 ends"], "single nodes stay warm"
    a, b = (results.of("work", "some", "records/s", name)[0] for name in ("zbroker", "other"))
    assert (a.median, a.spread, b.median) == (100, (10, 900), 50)
    assert ratio(a, b) == 2, "of 2, 3 and 1, not of the medians of all"


def test_a_cluster_ends_with_its_turn() -> None:
    _, log = session({"zbroker": lambda: {"records/s": 1.0}}, deployment=THREE)
    assert log == ["zbroker 3 starts", "zbroker", "zbroker 3 ends"] * 2


def test_a_cluster_that_starts_slowly_does_its_runs_in_the_middle_turn() -> None:
    log: list[str] = []

    def measure(environment: Environment, _client: Client) -> dict[str, float]:
        log.append(environment.system.name)
        return {"records/s": 1.0}

    systems: Any = [System("zbroker", []), System("slow", starts := [])]
    case = Case("work", "some", THREE, "work", measure, at_once=frozenset({"slow"}))
    Session(Plan(), systems, [case], Results(), lambda _line: None).run()
    assert log == ["zbroker", "zbroker", "slow", "slow", "slow", "zbroker"]
    assert starts == ["slow 3 starts", "slow 3 ends"]


def test_a_trial_counts_until_the_peer_or_the_machine_changes() -> None:
    earlier = Results({"machine": {"cpu": "x", "cores": 2}, "versions": {"same": "1", "newer": "1"}})
    for name in ("same", "newer"):
        earlier.add_trial("work", "some", name, Client("c", (), frozenset()), "s", 2.0)
    for cores, kept in ((2, ["same"]), (4, [])):
        now = Results({"machine": {"cpu": "x", "cores": cores}, "versions": {"same": "1", "newer": "2"}})
        now.reuse_trials(earlier)
        assert [row.system for row in now.trials] == kept


@pytest.mark.parametrize(("metric", "winner"), [("records/s", "high"), ("p50 ms", "low")])
def test_a_peer_is_measured_with_the_client_that_wins_the_trial(metric: str, winner: str) -> None:
    systems: Any = [System("zbroker", []), System("other", [])]
    for system in systems:
        system.clients = tuple(Client(name, (), frozenset({"work"})) for name in ("middle", "high", "low"))

    def measure(_environment: Environment, client: Client) -> dict[str, float]:
        return {metric: {"low": 1, "middle": 2, "high": 3}[client.name]}

    results = Results()
    case = Case("work", "some", ONE, "work", measure, trial=measure)
    Session(Plan(), systems, [case], results, lambda _line: None).run()
    assert [(row.client, len(row.values)) for row in results.of("work", "some", metric, "other")] == [(winner, 3)]
    assert len(results.of("work", "some", metric, "zbroker")) == 3
    assert [(row.system, len(row.values)) for row in results.trials] == [("other", 1)] * 3


@pytest.mark.parametrize("metric", ["p99 ms", "create s", "MiB", "produce: µs a record, servers"])
def test_less_may_be_better(metric: str) -> None:
    results, _ = session({"zbroker": lambda: {metric: 2.0}, "other": lambda: {metric: 6.0}})
    (other,) = results.of("work", "some", metric, "other")
    assert results.ratio_to_zbroker(other) == 3


def test_a_measurement_that_fails_is_kept_and_the_rest_goes_on() -> None:
    def fails() -> dict[str, float]:
        raise BenchError("a record was lost")

    results, log = session({"zbroker": fails, "other": lambda: {"records/s": 1.0}}, runs=1)
    assert [entry["system"] for entry in results.failed] == ["zbroker"]
    assert log[-1] == "other 1 ends"
    assert any("FAILED" in line and "a record was lost" in line for line in lines(results))


def test_who_cannot_do_it_says_why() -> None:
    results, log = session(
        {"zbroker": lambda: {"records/s": 1.0}, "other": lambda: {"records/s": 1.0}},
        deployment=THREE,
    )
    assert [entry["why"] for entry in results.skipped] == ["it has one node"]
    assert "other" not in log


def test_results_survive_the_file(tmp_path: Path) -> None:
    results, _ = session({"zbroker": lambda: {"s": 1.5}, "other": lambda: {"s": 3.0}})
    results.head = {"date": "today"}
    results.add_trial("work", "some", "other", Client("c", (), frozenset()), "s", 2.0)
    results.skip("other", "x", "y", "a reason")
    results.write(tmp_path / "found.json")
    again = Results.read(tmp_path / "found.json")
    assert again == results


def test_a_peer_that_is_not_installed_is_skipped_with_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(facts, "HOME", tmp_path)
    results = Results()
    systems = choose("all", results)
    assert [system.name for system in systems] == ["zbroker", "limit"]
    assert {e["system"] for e in results.skipped} == {"kafka", "nats", "rabbitmq", "redis"}
    assert all("bench/peers/install" in entry["why"] for entry in results.skipped)
    with pytest.raises(SystemExit):
        choose("pulsar", results)


def test_every_scenario_has_cases_of_its_own_name_and_says_what_it_means() -> None:
    clients = [client for system in known().values() for client in system.clients]
    for name in scenarios.names():
        found = scenarios.cases(name, Plan())
        assert found, name
        assert {case.scenario for case in found} == {name}
        assert len({case.name for case in found}) == len(found)
        for case in found:
            assert any(case.action in client.actions for client in clients), case.action
    assert scenarios.cases("produce", Plan(quick=True))


def test_the_command_without_scenarios_measures_what_is_published_long_enough() -> None:
    plan = Plan()
    assert [(case.scenario, case.name) for case in scenarios.published(plan)] == list(scenarios.PUBLISHED)
    assert len(scenarios.published(Plan(quick=True))) == len(scenarios.PUBLISHED)
    assert {figure.case for figure in figures.FIGURES} == set(scenarios.PUBLISHED)
    assert (plan.seconds, plan.runs) == (figures.SECONDS_MIN, figures.RUNS_MIN)


def test_the_model_grows_with_its_nodes_and_names_what_bounds_it() -> None:
    fit = model.line({100: 110e-6, 1100: 210e-6, 2100: 310e-6})
    assert fit.of(0) == pytest.approx(100e-6)
    assert fit.byte == pytest.approx(1e-7)
    cheap = model.Line(1e-6, 1e-12)
    costs_of = model.Costs(cheap, cheap, cheap, 0.0, {100: (1e-7, 1e-7)})
    three, six = (model.carried(costs_of, nodes, 100, "1 Gbit/s") for nodes in (3, 6))
    assert (three.bound, three.replicas) == ("network out", 3)
    assert six.records_s == pytest.approx(2 * three.records_s, rel=0.01)
    dear = model.Line(0.0, 1e-6)
    slow = model.Costs(dear, dear, dear, 0.0, {100: (1e-7, 1e-7)})
    assert model.carried(slow, 1, 100, "10 Gbit/s").bound == "CPU"


def test_a_cost_that_has_grown_is_named(tmp_path: Path) -> None:
    kept = tmp_path / "costs.json"
    kept.write_text('{"rows": [{"name": "a", "ratio": 2.0}, {"name": "b", "ratio": 2.0}]}')
    now = [
        costs.Cost("a", "an a", 1, "ns", 2.5),
        costs.Cost("b", "a b", 1, "ns", 3.0),
        costs.Cost("c", "", 1, "ns", 9),
    ]
    assert list(costs.grown(now, kept)) == ["a b: 3 rounds of the reference loop, was 2"]
    again = [costs.Cost("b", "a b", 1, "ns", 2.1), costs.Cost("a", "an a", 1, "ns", 9)]
    assert list(costs.grown(costs.least(now, again), kept)) == [], "it was the machine"


def test_a_case_that_does_not_exist_is_an_error_that_names_the_cases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environ", dict(os.environ))  # `main` sets what its children need
    with pytest.raises(SystemExit, match=r"no case has '1000/s' .* 1,000/s, one node"):
        main(["latency", "--case", "1000/s", "--peers", "none"])
