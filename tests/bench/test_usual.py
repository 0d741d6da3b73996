"""`python -m bench usual` checks its results, runs the other checkout's code, and publishes wins and losses alike."""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from bench.harness.load import LoadArgs
from bench.harness.results import Results
from bench.harness.session import Case, Environment, Plan, Session
from bench.harness.worker import BenchError
from bench.peers.base import Deployment
from bench.peers.zb import Checkout, ZBroker
from bench.report import pages
from bench.usual import cases, cluster, command, page, sealed, systems, workload

LONE, SEND = cases.LONE, cases.SEND


@pytest.mark.parametrize("numbers", [[0, 1], [0, 1, 1, 2], [0, 2, 1]], ids=["lost", "doubled", "reordered"])
def test_a_wrong_read_has_no_rate(numbers):
    with pytest.raises(ValueError, match="differ from the 3 that were sent"):
        workload.timed_read(LoadArgs(["count=3"]), lambda: numbers)


@pytest.mark.parametrize(("seconds", "count"), [(600, 1234), (0, workload.CHUNK)])
def test_a_writer_reports_what_it_has_sent_and_flushed(seconds, count):
    sent, flushed = [], []
    args = LoadArgs(["count=1234", f"seconds={seconds}"])
    found = workload.timed_write(args, sent.extend, lambda: flushed.append(len(sent)))
    assert [reading["n"] for reading in sent] == list(range(count))
    assert found["records"] == flushed[-1] == count


def test_systems_take_turns_at_each_case():
    turns = []

    def case(name):
        return Case("usual", name, None, "lone", lambda at, _client: turns.append(f"{name} {at.system.name}") or {})

    peers = [systems.PEERS["nats"], systems.PEERS["redis"]]
    Session(Plan(runs=2), peers, [case("a"), case("b")], Results(), is_turn_one_case=True).run()
    assert turns == ["a nats", "a redis", "b nats", "b redis"] * 2


def test_clusters_have_keys_and_run_one_at_a_time_and_each_is_warmed_once(monkeypatch):
    events = []

    def with_fake_servers(system):
        @contextlib.contextmanager
        def start(_folder, deployment):
            events.append(f"{system.name} starts: {deployment}")
            yield SimpleNamespace(deployment=deployment)
            events.append("stops")

        return replace(system, start=start, driver=SimpleNamespace(why_not=lambda: None, version=str))

    zbroker = with_fake_servers(cluster.own(ZBroker()))
    job = cases.case("job", "read", lambda *_: events.append("job") or {})
    monkeypatch.setattr(cluster, "own", lambda _driver: zbroker)
    monkeypatch.setattr(cluster, "PEERS", {name: with_fake_servers(peer) for name, peer in cluster.PEERS.items()})
    monkeypatch.setattr(cluster, "CASES", [replace(case, measure=job.measure) for case in cluster.CASES])
    monkeypatch.setattr(cases, "warm_up", lambda _environment: events.append("warms"))
    monkeypatch.setattr(command.keys, "choose", lambda has_keys: events.append(f"keys: {has_keys}"))
    assert command.main(["--cluster", "--runs", "2"]) == 0

    def turn(name, jobs):
        return [f"{name} starts: 3 nodes, fsync always", "warms", *["job"] * jobs, "stops"]

    own, nats, kafka = turn("zbroker", 4), turn("nats-fsync", 4), turn("kafka-fsync", 2 * 3)  # Kafka has no jobs
    assert events == ["keys: True", *own, *nats, *own, *kafka, *nats]


def test_clients_and_nodes_are_the_other_checkouts_but_the_load_generators_are_not(tmp_path):
    for package in "zbroker", "bench":
        (tmp_path / package).mkdir()
        (tmp_path / package / "__main__.py").touch()
        (tmp_path / package / "__init__.py").write_text(f"raise SystemExit('the other {package}')")
    system = systems.own(Checkout(tmp_path))
    with pytest.raises(BenchError, match="the other zbroker"):
        cases.run(Environment(system, Plan(), tmp_path), system.clients[0], "read", servers="")
    with pytest.raises(RuntimeError, match="the other zbroker"), system.start(tmp_path, Deployment(1, "always")):
        pass


def invented():
    found = Results()
    for system, median in {"zbroker": 4, "kafka": 8, "nats": 1, "kafka-fsync": 4.1, "nats-fsync": 2}.items():
        for value in median, median / 2, 100:
            found.add(cases.SCENARIO, LONE.name, system, systems.PAHO, cases.MEDIAN, value)
            found.add(cases.SCENARIO, SEND.name, system, systems.PAHO, "records/s", value)
    return found


def test_the_table_names_the_best_peers_with_their_durability():
    found = invented()
    assert [line[2:] for line in page.beside_best(found, [LONE, SEND])[1:]] == [
        ["NATS JetStream, no fsync: 1 ms", "0.25× as fast", "NATS JetStream, fsync: 2 ms", "0.50× as fast"],
        ["Kafka, no fsync: 8 records/s", "0.50× as fast", "Kafka, fsync: 4.1 records/s", "0.98× as fast"],
    ]
    found.rows = [row for row in found.rows if row.system in ("zbroker", "kafka")]
    assert page.beside_best(found, [LONE])[1][1:] == ["**4 ms**", "Kafka, no fsync: 8 ms", "2.00× as fast", "", ""]


def test_the_summary_has_ratios_of_medians():
    ratios = [line.partition("zbroker is ")[2] for line in command.summary(invented()) if " kafka " in line]
    assert ratios == ["2.00 times as fast", "0.50 times as fast"]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(quick=True), "--quick"),
        (lambda results: results.head["versions"].pop("nats-fsync"), "a peer is missing"),
        (lambda results: results.rows.pop(0), "a figure is missing"),
        (lambda results: results.rows[0].values.pop(), "fewer than 3 runs"),
        (lambda results: results.fail("nats", "usual", "", "a record was lost"), "failed"),
    ],
)
def test_only_a_whole_measurement_is_published(tmp_path, spoil, reason):
    results = page.publishable(pages.USUAL)
    spoil(results)
    results.write(tmp_path / "spoilt.json")
    with pytest.raises(SystemExit, match=reason):
        page.publishable(tmp_path / "spoilt.json")


@pytest.mark.soak
@pytest.mark.keyless("the benchmark chooses its keys")
@pytest.mark.parametrize(
    ("options", "expected"), [([], cases.CASES), (["--sealed"], sealed.CASES), (["--cluster"], cluster.CASES)]
)
@mock.patch.dict(os.environ)
def test_every_case_gives_its_figure(tmp_path, options, expected):
    assert command.main([*options, "--peers", "none", "--quick", "--json", str(tmp_path / "found.json")]) == 0
    found = Results.read(tmp_path / "found.json")
    skipped = {entry["case"] for entry in found.skipped if "PostgreSQL" in entry["why"]}
    assert {row.case for row in found.rows} == {case.name for case in expected} - skipped
