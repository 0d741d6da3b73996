"""Takes a service's output: cuts it into lines, keeps the last lines, and limits how many reach the node's log.

Without the limit, one talkative service would flood the log. The last lines are kept for users who ask why a service
fails. Some lines are *reports* to the node, in the format of `service_reports`: they say what a bridge moves or waits
for, what is wrong with a certificate, or that the process is alive. They update this object's state, and are not
logged.

The work for one read is bounded, since it shares the interpreter with the node's reactor.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from zbroker.base.service_reports import HUNG_S, SIGN_OF_LIFE, Wait, decode_certificate_report, decode_report
from zbroker.base.text import escape_text
from zbroker.core.broker.interfaces import ReportEvent

LINE_MAX = 2000
"""Bytes of a line. The rest is cut off."""
LINES_KEPT = 50
BURST_LINES = 500
LINES_PER_S = 20
"""After a burst, the log takes lines at this rate."""
DROPPED_REPORT_S = 10.0
BRIDGES_MAX = 200
WAITING_SHOWN_S = 30
"""A shorter wait of a bridge, as for a new leader, does not change its service's state."""
TICK_MAX_S = 1.0
"""Only so much of the time between two ticks counts as silence, since the whole machine may have stood still."""


class _Crash(NamedTuple):
    """The last lines of a process that has failed, a line that says so, and `Output`'s count of lines at that time."""

    lines: list[bytes]
    caption: bytes
    position: int


class Output:
    """The output of one service, over all its restarts. Times are monotonic seconds.

    Attributes:
        bridges: when each bridge of the service last moved a message; None if it has moved none.
        groups: the group of each bridge that reads in one.
        reads, writes: the topics that the running process's bridges read and write in this cluster.
        is_flooding: whether the last data had more lines than the log takes.
        certificate_problem: what the running process has last said of its certificate.
    """

    def __init__(self, service: str, report: ReportEvent) -> None:
        self.bridges: dict[str, float | None] = {}
        self.groups: dict[str, str] = {}
        self.reads: dict[str, str] = {}
        self.writes: dict[str, str] = {}
        self.is_flooding = False
        self.certificate_problem = ""
        self._waits: dict[str, Wait | None] = {}
        self._service = service
        self._report = report
        self._unfinished = b""
        self._last_lines: deque[bytes] = deque(maxlen=LINES_KEPT)
        self._count = 0
        """How many lines have passed through `_last_lines`."""
        self._last_dropped = -LINES_KEPT
        """The count at the last line that the log has not taken."""
        self._count_at_end = 0
        self._lines_of_process = 0
        self._crash: _Crash | None = None
        self._allowance = float(BURST_LINES)
        self._allowance_at = 0.0
        self._dropped = 0
        self._dropped_since = 0.0
        self._silence_s: float | None = None
        """Since the running process's last sign of life; None if it has given none."""
        self._ticked_at = 0.0

    @property
    def is_hung(self) -> bool:
        """Whether the running process has stopped giving signs of life."""
        return self._silence_s is not None and self._silence_s >= HUNG_S

    def last_lines(self) -> list[str]:
        """Returns the last lines, escaped, after those of the last crash if they are older. For any thread."""
        crash = self._crash
        lines = list(self._last_lines.copy())
        if crash is not None:
            newer = self._count - crash.position
            if newer + len(crash.lines) > LINES_KEPT:
                lines = [*crash.lines, crash.caption, *lines[-newer:]]
        return [escape_text(_decode(line)) for line in lines]

    def waits(self) -> dict[str, Wait]:
        """Returns the bridges of the running process that have waited for a while. For any thread."""
        waits = self._waits.copy()
        return {bridge: wait for bridge, wait in waits.items() if wait and wait.seconds >= WAITING_SHOWN_S}

    def feed(self, data: bytes, now: float) -> None:
        """Takes what the process has written."""
        self._allowance = min(BURST_LINES, self._allowance + (now - self._allowance_at) * LINES_PER_S)
        self._allowance_at = now
        whole, newline, rest = (self._unfinished + data).rpartition(b"\n")
        self._unfinished = rest[: LINE_MAX + 1]
        self.is_flooding = len(rest) > LINE_MAX
        if not newline:
            return
        allowed = int(self._allowance)
        lines = whole.split(b"\n", allowed)
        for line in lines[:allowed]:
            self._take(line, now)
        if len(lines) > allowed:
            self._drop(lines[allowed], now)

    def add_line(self, text: str) -> None:
        """Keeps a line of the node's own, such as why the process could not be started."""
        self._keep(text.encode(errors="backslashreplace"))

    def note(self, sentence: str) -> None:
        """Keeps and logs a sentence of the node's own."""
        line = f"zbroker: {sentence}"
        self.add_line(line)
        self._report("service_output", service=self._service, line=line)

    def on_tick(self, now: float) -> None:
        """Counts the silence, and says from time to time how many lines the log lacks."""
        if self._silence_s is not None:
            self._silence_s += min(now - self._ticked_at, TICK_MAX_S)
        self._ticked_at = now
        if now >= self._dropped_since + DROPPED_REPORT_S:
            self._report_dropped()

    def finish(self, now: float) -> None:
        """Takes the last line of a process that has ended, even without its newline."""
        if self._unfinished:
            self.feed(b"\n", now)
        self._waits.clear()
        self.reads.clear()
        self.writes.clear()
        self._silence_s = None
        self.certificate_problem = ""
        self._report_dropped()
        self._lines_of_process = self._count - self._count_at_end
        self._count_at_end = self._count

    def keep_last_lines(self, how: str) -> None:
        """Saves the last lines of the finished process from the log's limit and from its successor's output."""
        if not self._lines_of_process:
            return
        lines = list(self._last_lines)[-self._lines_of_process :]
        caption = f"zbroker: these were the last lines of a process that {how}"
        self._crash = _Crash(lines, caption.encode(), self._count)
        if self._count - self._last_dropped < len(lines):
            for line in (*map(_decode, lines), caption):
                self._report("service_output", service=self._service, line=line)

    def _keep(self, line: bytes) -> None:
        self._last_lines.append(line[: LINE_MAX + 1])
        self._count += 1

    def _take(self, line: bytes, now: float) -> None:
        if self._take_report(line, now):
            return
        self._allowance -= 1
        self._keep(line)
        self._report("service_output", service=self._service, line=_decode(line))

    def _take_report(self, line: bytes, now: float) -> bool:
        if line.rstrip() == SIGN_OF_LIFE:
            self._silence_s = 0.0
            return True
        if (problem := decode_certificate_report(line)) is not None:
            self.certificate_problem = escape_text(problem)
            return True
        report = decode_report(line[:LINE_MAX])
        if report is None:
            return False
        bridge, has_moved, wait, group, reads, writes = report
        if bridge in self.bridges or len(self.bridges) < BRIDGES_MAX:
            self.bridges[bridge] = now if has_moved else self.bridges.get(bridge)
            self._waits[bridge] = wait
            if group:
                self.groups[bridge] = group
            if reads:
                self.reads[bridge] = reads
            if writes:
                self.writes[bridge] = writes
        return True

    def _drop(self, lines: bytes, now: float) -> None:
        self.is_flooding = True
        if not self._dropped:
            self._dropped_since = now
        self._dropped += lines.count(b"\n") + 1
        for line in lines.rsplit(b"\n", LINES_KEPT)[-LINES_KEPT:]:
            if not self._take_report(line, now):
                self._keep(line)
                self._last_dropped = self._count

    def _report_dropped(self) -> None:
        if self._dropped:
            self._report("service_lines_dropped", service=self._service, lines=self._dropped)
            self._dropped = 0


def _decode(line: bytes) -> str:
    text = line[:LINE_MAX].removesuffix(b"\r").decode(errors="backslashreplace")
    return f"{text}…" if len(line) > LINE_MAX else text
