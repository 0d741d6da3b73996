"""`python -m bench queues` notices wrong work and missed targets, and publishes only whole measurements."""

from __future__ import annotations

import pytest

from bench.harness import results
from bench.harness.worker import BenchError
from bench.peers.base import Client
from bench.queues import command, workers
from bench.report import pages


def test_a_lost_and_a_repeated_job_are_noticed():
    jobs = workers.values(4)
    workers.check(jobs[::-1], 4)
    with pytest.raises(BenchError, match="1 were not done and 1 were repeated"):
        workers.check([*jobs[:3], jobs[0]], 4)


def invented():
    """zbroker's workers take 100 µs, the peers' 160 µs; each other figure is 35."""
    head = results.head(["bench"], {"nats": "2"}, runs=3, scale=1, races=list(command.RACES))
    found = results.Results(head | {"commit": "abc"})
    for _ in range(3):
        for case, contenders in command.RACES.items():
            for each in contenders:
                client, value = Client(each.client, (), frozenset()), 100 if each.system == "zbroker" else 160
                for metric in (command.CPU, "server µs", "jobs/s"):
                    found.add("queues", case, each.system, client, metric, value)
        for case, (_, unit) in command.AT_MOST.items():
            found.add("queues", case, "zbroker", Client("QueueWorker", (), frozenset()), unit, 35)
    return found


def test_targets_are_judged():
    assert [met for _, met in command.verdicts(invented())] == [False, True, True, True, False, False, True, True]


def test_only_a_whole_measurement_is_published(tmp_path):
    found, path = invented(), tmp_path / "queues.json"
    found.write(path)
    assert "`run(concurrency=8)` | **100** (100 to 100) | **100** (100 to 100) | 1.6 |" in pages.queues(path)
    assert "| prefetch of 8, same durability | zbroker, `run(prefetch=8)` |" in pages.queues(path)
    found.head["scale"] = 0.1
    found.rows.pop()
    found.write(path)
    with pytest.raises(SystemExit, match="another --scale than 1; a figure is missing"):
        pages.queues(path)


@pytest.mark.soak
@pytest.mark.keyless("the benchmark has no keys")
def test_every_case_gives_its_figures(tmp_path):
    command.main(["--peers", "none", "--runs", "1", "--scale", "0.01", "--json", str(tmp_path / "found.json")])
    found = results.Results.read(tmp_path / "found.json")
    assert found.failed == []
    assert {row.case for row in found.rows} == {*command.RACES, *command.AT_MOST}
