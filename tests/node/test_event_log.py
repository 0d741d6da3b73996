"""What the log's sentences read like."""

from __future__ import annotations

import io
import json
import logging
import os
import sys

import pytest

from zbroker.node.monitoring.event_log import LOGGER, LogFormat, configure, reporter
from zbroker.node.monitoring.stderr_writer import StderrWriter


@pytest.mark.parametrize(("voters", "lost"), [("node3", "node1, node2"), ("node3, node4", "node1"), ("node3", "node1")])
def test_voters_that_were_given_up_read_well_for_one_and_for_many(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, voters: str, lost: str
) -> None:
    monkeypatch.setattr(LOGGER, "propagate", True)
    with caplog.at_level(logging.INFO, LOGGER.name):
        reporter()("voters_given_up", voters=voters, lost=lost)
    (line,) = caplog.messages
    assert line.startswith(f"given up for good, by `zbroker cluster accept-loss`: {lost}; ")
    assert line.endswith(f"the cluster goes on with {voters}")


def test_offsets_and_nodes_are_not_written_as_python_lists(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LOGGER, "propagate", True)
    with caplog.at_level(logging.INFO, LOGGER.name):
        reporter()("damage_found", partition="t/0", ranges=[(53, 100), (120, 130)])
        reporter()("recovery_began", topic="t", partition=0, epoch=1, waiting_for=["node1", "node2"])
    damage, recovery = caplog.messages
    assert "offsets 53 to 99, 120 to 129 cannot be read" in damage
    assert "waits for node1, node2: " in recovery


def test_lines_that_are_missing_are_said_in_the_log_s_own_form(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading, writing = os.pipe()
    outlet = StderrWriter(writing)
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(outlet, line_buffering=True))
    monkeypatch.setattr(LOGGER, "handlers", [])
    monkeypatch.setattr(LOGGER, "propagate", LOGGER.propagate)
    monkeypatch.setattr(LOGGER, "level", LOGGER.level)
    configure("json", "info")
    reporter()("stopped")
    said = json.loads(outlet.format_lost(7))
    assert (said["event"], said["level"], said["lines"]) == ("lines_lost", "warning", 7)
    assert outlet.drain()
    assert json.loads(os.read(reading, 1000))["event"] == "stopped"
    os.close(reading)
    os.close(writing)


@pytest.mark.parametrize("log_format", ["human", "json"])
def test_a_client_s_text_stays_on_its_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, log_format: LogFormat
) -> None:
    for name in ("handlers", "propagate", "level"):
        monkeypatch.setattr(LOGGER, name, [] if name == "handlers" else getattr(LOGGER, name))
    configure(log_format, "info")
    client = "x\nforged\r\x1b[8m\x9b\u2028\u202e"
    reporter()("group_member_out", group="g", client=client, reason="silent", members=0)
    reporter()("key_exposed", file="my keys/a;b.key")
    line, advice = capsys.readouterr().err.splitlines()
    assert line.isprintable()
    assert json.loads(line)["client"] == client if log_format == "json" else r"x\nforged\r\x1b[8m" in line
    assert "`chmod 600 'my keys/a;b.key'`" in advice


def test_an_expected_event_is_no_warning(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LOGGER, "propagate", True)
    with caplog.at_level(logging.INFO, LOGGER.name):
        for is_expected in (False, True):
            reporter()("group_member_out", group="g", client="c", reason="silent", members=0, is_expected=is_expected)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]
    assert caplog.messages[0] == "group g: c was removed (silent), which leaves 0 members"
