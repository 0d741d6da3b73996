"""The part of docs/reference/benchmarks.md that is written from `bench/results/celery.json`."""

from __future__ import annotations

from functools import partial

from bench.harness.results import Results
from bench.queues.celery.goals import FLUSHED, OWN, SYSTEMS
from bench.report.features import by_system, describe_run


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {"it is of --quick": results.head["quick"]}


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, where, and beside what."""
    load, versions = results.head["machine"]["load_before"], results.head["versions"]
    run = describe_run("queues celery", results, f" with a load of {load:g} before the run")
    return f"{run}, {versions[OWN]}. The peer: Redis {versions[FLUSHED]}.\n"


medians = partial(by_system, SYSTEMS)
