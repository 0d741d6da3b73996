"""When the log tells of what is wrong."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from core.broker.simulated_node import SimulatedNode
from support.segments import fill_up

from zbroker.protocol.messages import Finding, Metadata
from zbroker.protocol.peer_messages import ServiceReport


def told(simulated: SimulatedNode) -> list[str]:
    return [event for event, facts in simulated.reports if facts.get("code") == "disk_full"]


def pass_time(simulated: SimulatedNode, seconds: int) -> None:
    for _ in range(10):
        simulated.tick(seconds * 100)
        simulated.run()


def codes(simulated: SimulatedNode) -> list[str]:
    return [each.code for each in simulated.ask(Metadata(include_findings=True)).findings]


@pytest.mark.slow
def test_a_finding_is_told_once_it_lasts_and_again_and_when_it_is_over() -> None:
    simulated = SimulatedNode()
    simulated.start()
    simulated.create()
    fill_up(simulated.disk)
    simulated.produce(bytes(200_000))
    pass_time(simulated, 2)
    assert "disk_full" in codes(simulated)
    assert told(simulated) == []
    pass_time(simulated, 10)
    assert told(simulated) == ["finding"]
    pass_time(simulated, 700)
    assert told(simulated) == ["finding"] * 2
    simulated.disk.free_bytes = None
    pass_time(simulated, 10)
    assert codes(simulated) == []
    assert told(simulated) == ["finding", "finding", "finding_over"]


@pytest.mark.parametrize(
    ("code", "usual"), [("files_differ", 240), ("services_differ", 240), ("not_voting", 240), ("records_set_aside", 45)]
)
def test_a_finding_that_often_passes_is_told_only_once_it_lasts_longer_than_usual(code, usual, monkeypatch) -> None:
    simulated = SimulatedNode()
    monkeypatch.setattr(simulated.start().health, "findings", lambda: [Finding(code, "", "something is wrong")])
    for expected in ([], ["finding"]):
        pass_time(simulated, usual)
        assert [event for event, facts in simulated.reports if facts.get("code") == code] == expected


def test_a_dead_job_is_not_called_solved_while_its_queue_changes_nodes(monkeypatch) -> None:
    simulated = SimulatedNode()
    health = simulated.start().health
    dead = [Finding("queue_dead_jobs", "orders", "a job is dead")]
    for findings, seconds in [(dead, 10), ([], 20), (dead, 10), ([], 70)]:
        monkeypatch.setattr(health, "findings", findings.copy)
        pass_time(simulated, seconds)
    assert [event for event, facts in simulated.reports if facts.get("subject") == "orders"] == [
        "finding",
        "finding_over",
    ]


def test_a_disk_that_another_program_has_filled_at_once_is_a_finding_before_a_write_fails() -> None:
    simulated = SimulatedNode()
    simulated.start()
    simulated.broker.disk_space.record(0, 0)
    pass_time(simulated, 2)
    (finding,) = simulated.ask(Metadata(include_findings=True)).findings
    assert finding.code == "disk_filling"
    assert "has 0 MiB left, and may refuse records at any moment" in finding.sentence


def test_of_a_disk_that_fills_it_is_said_how_much_of_it_is_records() -> None:
    """Where it is little, another program fills the disk, and topics that keep less are no help."""
    simulated = SimulatedNode()
    simulated.start()
    simulated.create()
    simulated.produce(bytes(3 << 20))
    pass_time(simulated, 1)
    for second in range(10):
        simulated.broker.disk_space.record((200 - 10 * second) << 20, 1000 * second)
    pass_time(simulated, 2)
    (finding,) = simulated.ask(Metadata(include_findings=True)).findings
    assert finding.code == "disk_filling"
    assert "Records take 3 MiB of it" in finding.sentence


@pytest.mark.parametrize("phase", ["services", "broker"])
def test_a_node_that_stops_calls_nothing_solved(phase, monkeypatch) -> None:
    simulated = SimulatedNode()
    broker = simulated.start()
    findings = [Finding("disk_full", "node1", "the disk is full")]
    monkeypatch.setattr(broker.health, "findings", lambda: findings)
    pass_time(simulated, 10)
    findings.clear()
    if phase == "broker":
        broker.stop()
    else:
        host = {"report": ServiceReport(is_leaving=True), "copies": [], "failing": [], "waiting": {}, "wrong_file": ""}
        broker.services.host = Mock(**{f"{name}.return_value": value for name, value in host.items()})
    simulated.tick(1000)
    assert told(simulated) == ["finding"]


@pytest.mark.parametrize(
    ("code", "reason", "seconds"),
    [
        ("node_down", "gone", 5),
        ("node_down", "stopped", 180),
        ("not_in_sync", "", 60),
        ("waiting", "", 60),
        ("no_leader", "", 60),
    ],
)
def test_what_every_restart_brings_is_told_only_if_it_lasts(code, reason, seconds, monkeypatch) -> None:
    simulated = SimulatedNode()
    broker = simulated.start()
    monkeypatch.setattr(broker.health, "findings", lambda: [Finding(code, "node2", "")])
    broker.quorum.cluster_state.fenced["node2"] = reason
    broker.health.on_second(simulated.now, "its logs", is_stopping=False)
    pass_time(simulated, seconds - 3)
    assert "finding" not in dict(simulated.reports)
    pass_time(simulated, 6)
    assert "finding" in dict(simulated.reports)
