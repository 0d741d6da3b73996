"""The check of `python -m bench streams` accepts the right results, and no others."""

from __future__ import annotations

import json
from collections import defaultdict

import pytest

from bench.harness.worker import BenchError
from bench.streams import workload
from bench.streams.workload import Workload

WINDOW = 20
MISTAKES = {
    "first lost": lambda results: results[1:],
    "last lost": lambda results: results[:-1],
    "doubled": lambda results: [*results, results[-1]],
    "doubled and lost": lambda results: [results[0], *results[:-1]],
    "reordered": lambda results: results[::-1],
    "changed": lambda results: [(key, value.replace(b"1", b"2")) for key, value in results],
    "wrong key": lambda results: [(results[1][0], results[0][1]), *results[1:]],
}


@pytest.fixture(params=["filter", "window", "count"])
def work(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Workload:
    monkeypatch.setattr(workload, "WINDOW", WINDOW)
    return Workload(request.param, records=60, keys=4, epoch=1000)


def results_of(work: Workload) -> list[tuple[bytes, bytes]]:
    jobs, windows = defaultdict(list), defaultdict(list)
    for key, value, time in map(work.order, range(work.records)):
        order = json.loads(value)
        if order["amount"]:
            jobs["filter"].append((key, {"id": order["id"], "cents": order["amount"] * 100, "note": order["note"]}))
        jobs["count"].append((key, {"n": 1 + sum(key == other for other, _ in jobs["count"])}))
        windows[key, time - time % WINDOW].append(order["amount"])
    for (key, start), amounts in windows.items():
        jobs["window"].append((key, {"n": len(amounts), "total": sum(amounts), "start": start, "end": start + WINDOW}))
    return [(key, json.dumps(value).encode()) for key, value in jobs[work.job]]


@pytest.mark.parametrize("keys", [4, 60])
def test_right_results_pass_in_any_order_of_keys(work: Workload, keys: int) -> None:
    work = work._replace(keys=keys)
    work.check(results_of(work))
    work.check(sorted(results_of(work), key=lambda result: result[0]))


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_noticed(work: Workload, mistake: str) -> None:
    with pytest.raises(BenchError, match="expected"):
        work.check(MISTAKES[mistake](results_of(work)))
