"""A plugin for the pytest that runs Celery's tests: it selects one shard's tests, and notes their outcomes.

Each outcome is written at once, so that a process which hangs later loses none.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from pathlib import Path

import pytest

TIMEOUT_S = 300
"""The limit of most of Celery's tests."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=Path, required=True, help="the JSON file with the ids of the tests to run")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = set(json.loads(config.getoption("shard").read_text()))
    items[:] = [item for item in items if item.nodeid in wanted]
    for item in items:  # one test allows itself 20 s, and its tasks sleep for longer than that on any broker
        item.add_marker(pytest.mark.timeout(TIMEOUT_S), append=False)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call" or not report.passed:
        _note(item, report.outcome, report.duration)
        if report.failed:
            with item.config.getoption("shard").with_suffix(".failures").open("a") as failures:
                print(f"==== {item.nodeid}", report.longreprtext, report.caplog[-5000:], sep="\n", file=failures)
            if "from pytest-timeout" in report.longreprtext:
                item.session.shouldstop = "an interrupted test can leave the shared worker unusable for the others"
    if report.when == "teardown":  # until then, "passed" may be only a subtest's outcome
        _note(item, "ended", report.duration)
    return report


def _note(item: pytest.Item, outcome: str, seconds: float) -> None:
    with item.config.getoption("shard").with_suffix(".jsonl").open("a") as outcomes:
        print(json.dumps([item.nodeid, outcome, round(seconds, 1)]), file=outcomes)


@pytest.fixture(autouse=True)
def _worker(celery_session_worker: object) -> None:
    """Starts the worker. Some tests count on an earlier one for that, which may be in another shard."""
