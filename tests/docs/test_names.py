"""What documents name is there: tests, settings, metrics and events of the log."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from zbroker.core.broker.coordinator.group_service import GroupLag
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.node.monitoring import event_log, metrics
from zbroker.protocol.messages import Finding, ServiceCopy

ROOT = Path(__file__).parents[2]
PAGES = sorted(ROOT.glob("docs/**/*.md"))
NAMED = re.compile(r"`(test_\w+)`")
PATHS = re.compile(r"`((?:tests|zbroker|bench|docs|configs|examples)/[\w./-]+)`")
DEFINED = re.compile(r"^(?:async )?def (test_\w+)", re.MULTILINE)


@cache
def defined() -> set[str]:
    return {
        name for file in ROOT.glob("tests/**/test_*.py") for name in DEFINED.findall(file.read_text(encoding="utf-8"))
    }


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_tests_that_are_named_are_there(page: Path) -> None:
    named = NAMED.findall(page.read_text(encoding="utf-8"))
    assert sorted(set(named) - defined()) == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_paths_that_are_named_are_there(page: Path) -> None:
    named = PATHS.findall(page.read_text(encoding="utf-8"))
    assert sorted({path for path in named if not (ROOT / path).exists()}) == []


def test_promises_name_their_tests() -> None:
    for name, least in (("test-suite.md", 40), ("replication.md", 10)):
        assert len(set(NAMED.findall((ROOT / "docs/internals" / name).read_text()))) >= least


def test_each_fault_of_others_has_a_test() -> None:
    text = (ROOT / "docs/internals/test-suite.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (.+?) \| (.+?) \|$", text.partition("## Faults of other systems")[2], re.MULTILINE)
    assert rows[0][0] == "what went wrong elsewhere"
    assert len(rows[1:]) >= 36
    assert [fault for fault, shown in rows[1:] if not NAMED.search(shown)] == []


def test_the_rules_of_the_simulator_are_explained() -> None:
    page = (ROOT / "docs/internals/test-suite.md").read_text(encoding="utf-8")
    text = page.partition("## The rules")[2].partition("\n## ")[0]
    explained = set(re.findall(r"^\| `([a-z-]+)` \|", text, re.MULTILINE))
    checks = [*ROOT.glob("tests/simulation/*.py"), *ROOT.glob("zbroker/testing/simulator/*.py")]
    sources = "\n".join(path.read_text(encoding="utf-8") for path in checks)
    assert explained
    assert sorted(name for name in explained if f'"{name}: ' not in sources) == []
    assert sorted(set(re.findall(r'f"([a-z]+(?:-[a-z]+)+): ', sources)) - explained) == []


def exposition() -> bytes:
    """What a node exposes that has one of everything."""
    sample = dict.fromkeys(metrics.PartitionMetrics.__struct_fields__, 1)
    of_all: dict[str, Any] = dict.fromkeys(metrics.NodeMetrics.__struct_fields__, 1)
    of_all |= {"node": "n", "state": "serving", "counters": {"x": 1}, "peers": {"n2": True}}
    of_all["partitions"] = (metrics.PartitionMetrics(**{**sample, "topic": "t"}),)
    of_all["audit_events"] = {"refused": 1}
    of_all |= {"rates": (("u", 1024),), "slowed": (("u", "write", 1.0),)}
    of_all["lags"] = (GroupLag(group="g", topic="t", partition=0, lag=1, deleted=1),)
    of_all["queues"] = (QueueReport(queue_id="id", name="q", jobs={"dead": 1}, outcomes={"ack": 1}),)
    service = ServiceCopy(name="s", state="running", pid=1, last_success=1, bridges={"s": 1})
    of_all["services"] = (service,)
    of_all["findings"] = (Finding("disk_full", "n"),)
    return metrics.exposition(metrics.NodeMetrics(**of_all))


def test_every_metric_is_explained() -> None:
    exposed = set(re.findall(r"^(zbroker_\w+)", exposition().decode(), re.MULTILINE))
    assert {"zbroker_up", "zbroker_peer_linked", "zbroker_dropped_total"} <= exposed
    text = (ROOT / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    explained = set(re.findall(r"`(zbroker_\w+)", text))
    assert exposed == explained


def test_every_event_of_the_log_is_explained() -> None:
    text = (ROOT / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    table = text.partition("## What the log says")[2].partition("\n## ")[0]
    first = re.findall(r"^\| (`.+?) \|", table, re.MULTILINE)
    explained = {name for cell in first for name in re.findall(r"`(\w+)`", cell)}
    assert explained == set(event_log.EVENTS)


def test_the_glossary_names_what_the_source_has() -> None:
    text = (ROOT / "docs/internals/glossary.md").read_text(encoding="utf-8")
    sources = "\n".join(
        path.read_text(encoding="utf-8") for part in ("zbroker", "tests") for path in ROOT.glob(f"{part}/**/*.py")
    )
    named = set(re.findall(r"`(\w+)`", text))
    assert sorted(named - set(re.findall(r"\w+", sources))) == []
