"""Which signals a node goes on after."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from zbroker.base.system.node_signals import EarlySignals
from zbroker.node import signals
from zbroker.node.signals import Signals

Told = list[tuple[str, str]]


@pytest.fixture
def told() -> Told:
    return []


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether there is one; a test may change that."""
    there = [False]
    monkeypatch.setattr(signals, "has_terminal", lambda: there[0])
    return there


def into(told: Told) -> Any:
    return lambda event, **facts: told.append((event, facts["signal"]))


def reload_into(told: Told):
    return lambda: told.append(("reload", "SIGHUP"))


@pytest.mark.parametrize(("had_terminal", "effect"), [(False, "reload"), (True, "stopping")])
def test_a_hangup_during_the_start_is_handled_after_it(told, terminal, had_terminal, effect):
    early = EarlySignals()
    early.had_terminal = had_terminal
    before = signal.signal(signal.SIGHUP, early)
    try:
        os.kill(os.getpid(), signal.SIGHUP)
        with Signals(into(told), reload_into(told)) as heard:
            assert heard.stop_requested() == had_terminal
    finally:
        signal.signal(signal.SIGHUP, before)
    assert told == [(effect, "SIGHUP")]


def test_a_hangup_without_a_terminal_reloads(told: Told, terminal: list[bool]) -> None:
    with Signals(into(told), reload_into(told)) as heard:
        os.kill(os.getpid(), signal.SIGHUP)
        assert not heard.stop_requested()
    assert told == [("reload", "SIGHUP")]


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_a_signal_that_others_read_their_files_at_changes_nothing(
    told: Told, terminal: list[bool], number: signal.Signals
) -> None:
    with Signals(into(told), reload_into(told)) as heard:
        os.kill(os.getpid(), number)
        assert not heard.stop_requested()
    assert told == [("signal_ignored", number.name)]


def test_a_terminal_that_closes_stops_the_node_in_order(told: Told, terminal: list[bool]) -> None:
    terminal[0] = True
    with Signals(into(told), reload_into(told)) as heard:
        os.kill(os.getpid(), signal.SIGHUP)  # as a shell does that is about to end
        assert not heard.stop_requested()
        terminal[0] = False
        assert heard.stop_requested()
    assert told == [("stopping", "SIGHUP")]


def test_a_hangup_by_hand_in_a_terminal_stops_nothing(
    told: Told, terminal: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal[0] = True
    monkeypatch.setattr(signals, "CLOSING_S", 0.0)
    with Signals(into(told), reload_into(told)) as heard:
        os.kill(os.getpid(), signal.SIGHUP)
        assert not heard.stop_requested()
    assert told == [("reload", "SIGHUP")]


def test_nohup_is_respected(told: Told, terminal: list[bool]) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        terminal[0] = True
        with Signals(into(told), reload_into(told)) as heard:
            os.kill(os.getpid(), signal.SIGHUP)
            terminal[0] = False
            assert not heard.stop_requested()
            assert told == []
            os.kill(os.getpid(), signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert told == [("reload", "SIGHUP")]
