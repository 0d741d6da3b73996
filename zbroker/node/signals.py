"""How a running node handles signals.

================ ==================================== ================================================================
signal           sender                               effect
================ ==================================== ================================================================
SIGTERM, SIGINT  systemd, `kill`, Ctrl-C              the node shuts down in order; a second signal ends it at once
SIGHUP           a terminal that closes               the node shuts down in order
SIGHUP           logrotate, `systemctl reload`        the node reads `services:` again
SIGUSR1, SIGUSR2 scripts for other programs           a line in the log
================ ==================================== ================================================================

Under `nohup`, a terminal that closes changes nothing. All other signals keep their default effect. Signals
wake the reactor, which checks `stop_requested` and does the shutdown. On Windows, Ctrl-Break acts like Ctrl-C.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from types import FrameType

from zbroker.base.system.node_signals import HANGUPS, OTHERS, STOPS, EarlySignals, has_terminal
from zbroker.base.system.waiting import Waker
from zbroker.core.broker.interfaces import ReportEvent

CLOSING_S = 2.0
"""How long after SIGHUP the terminal is watched: a shell sends the signal shortly before its terminal closes."""


class Signals:
    """Handles signals within a `with` block.

    Attributes:
        waker: is readable after a signal.
    """

    def __init__(self, report: ReportEvent, reload: Callable[[], None]) -> None:
        self._report = report
        self._reload = reload
        self._stopping = False
        self._has_terminal = has_terminal()
        self._outlives_terminal = any(signal.getsignal(number) is signal.SIG_IGN for number in HANGUPS)
        self._closing_until: float | None = None
        """Until when the terminal is watched after a SIGHUP."""
        self.waker = Waker()

    def __enter__(self) -> Signals:
        handlers = {
            **dict.fromkeys(STOPS, self._on_stop),
            **dict.fromkeys(HANGUPS, self._on_hangup),
            **dict.fromkeys(OTHERS, self._on_other),
        }
        self._handlers_before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
        self._wakeup_before = signal.set_wakeup_fd(self.waker.writer, warn_on_full_buffer=False)
        for number, before in self._handlers_before.items():
            if isinstance(before, EarlySignals) and number in before.received:
                self._has_terminal = before.had_terminal
                handlers[number](number, None)
        return self

    def __exit__(self, *_: object) -> None:
        signal.set_wakeup_fd(self._wakeup_before)
        for number, handler in self._handlers_before.items():
            signal.signal(number, handler)
        self.waker.close()

    def stop_requested(self) -> bool:
        """Whether the node should shut down. The reactor calls this in every turn."""
        if self._closing_until is not None:
            self._check_terminal(self._closing_until)
        return self._stopping

    def _check_terminal(self, until: float) -> None:
        if not has_terminal():
            self._closing_until = None
            self._has_terminal = False
            if not self._outlives_terminal:
                self._stop(signal.SIGHUP)
        elif time.monotonic() >= until:
            self._closing_until = None
            self._reload()

    def _stop(self, number: int) -> None:
        if not self._stopping:
            self._stopping = True
            self._report("stopping", signal=signal.Signals(number).name)

    def _on_stop(self, number: int, _: FrameType | None) -> None:
        if self._stopping:
            os._exit(128 + number)
        self._stop(number)

    def _on_hangup(self, _number: int, _: FrameType | None) -> None:
        if self._has_terminal:
            self._closing_until = time.monotonic() + CLOSING_S
        else:
            self._reload()

    def _on_other(self, number: int, _: FrameType | None) -> None:
        if not self._stopping:
            self._report("signal_ignored", signal=signal.Signals(number).name)
