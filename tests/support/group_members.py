"""Members of a consumer group as real processes: each writes a journal of what it was handed, and when.

Owns the members' lives (start, stop in order, kill, freeze) and the checks of their journals: which records nobody was
handed, which ones two members were, how long partitions paused. A member ends with the process that started it. Run as
a script this file is such a member. Times are monotonic seconds, the same in every process of a machine.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from zbroker import Consumer, MemberFenced, ZBrokerError

POLL_S = 0.5
BATCH = 500


class DeliveredRange(NamedTuple):
    """Records that a member was handed together: offsets `first` to before `after`."""

    at: float
    partition: int
    first: int
    after: int


class Journal(NamedTuple):
    """One member's life: its runs, and its other entries as (kind, when, words)."""

    name: str
    ranges: list[DeliveredRange]
    entries: list[tuple[str, float, list[str]]]

    def when(self, kind: str, after: float = 0.0) -> float | None:
        """When it first wrote an entry of a kind after a moment."""
        return next((at for name, at, _ in self.entries if name == kind and at > after), None)

    def ranges_between(self, since: float, until: float) -> list[DeliveredRange]:
        """What it was handed in between."""
        return [run for run in self.ranges if since < run.at < until]


class Duplicate(NamedTuple):
    """Offsets that a second member was handed, too, or the same one again."""

    partition: int
    first: int
    after: int
    by: str
    before: str
    """Who had been handed them first."""


def read_journal(name: str, path: Path) -> Journal:
    """A member's journal, but for a last line that is not whole."""
    journal = Journal(name, [], [])
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    for line in text.split("\n")[:-1]:
        kind, at, *words = line.split(" ")
        if kind == "got":
            partition, first, after = map(int, words)
            journal.ranges.append(DeliveredRange(float(at), partition, first, after))
        else:
            journal.entries.append((kind, float(at), words))
    return journal


def by_partition(journals: Iterable[Journal]) -> dict[int, list[tuple[DeliveredRange, str]]]:
    """Every run of each partition, with who got it, in order of time."""
    found: dict[int, list[tuple[DeliveredRange, str]]] = {}
    for journal in journals:
        for run in journal.ranges:
            found.setdefault(run.partition, []).append((run, journal.name))
    for runs in found.values():
        runs.sort()
    return found


def find_missing(journals: Iterable[Journal], ends: Mapping[int, int]) -> list[tuple[int, int, int]]:
    """Offsets that nobody was handed: (partition, first, after)."""
    found = []
    runs = by_partition(journals)
    for partition, end in sorted(ends.items()):
        reached = 0
        for first, after in sorted((run.first, run.after) for run, _ in runs.get(partition, [])):
            if first > reached:
                found.append((partition, reached, first))
            reached = max(reached, after)
        if reached < end:
            found.append((partition, reached, end))
    return found


def find_duplicates(journals: Iterable[Journal]) -> list[Duplicate]:
    """What was handed out more than once, by who had it first."""
    found = []
    for partition, runs in by_partition(journals).items():
        had: list[tuple[int, int, str]] = []
        for run, name in runs:
            for first, after, before in had:
                low, high = max(first, run.first), min(after, run.after)
                if low < high:
                    found.append(Duplicate(partition, low, high, name, before))
            had.append((run.first, run.after, name))
    return found


def takeover_times(journals: Iterable[Journal], partitions: Iterable[int], name: str, since: float) -> dict[int, float]:
    """For each partition, when somebody else was first handed some of it after a moment; infinite for never."""
    runs = by_partition(journals)
    return {
        partition: next(
            (run.at for run, who in runs.get(partition, []) if run.at > since and who != name),
            float("inf"),
        )
        for partition in partitions
    }


def longest_pauses(journals: Iterable[Journal], since: float, until: float) -> dict[int, float]:
    """The longest pause in each partition that one member had all through, in seconds."""
    found: dict[int, float] = {}
    for partition, runs in by_partition(journals).items():
        first = max((at for at, (run, _) in enumerate(runs) if run.at <= since), default=None)
        last = min((at for at, (run, _) in enumerate(runs) if run.at >= until), default=None)
        if first is None or last is None:
            continue
        through = runs[first : last + 1]
        if len({name for _, name in through}) == 1:
            found[partition] = max(
                (after.at - before.at for (before, _), (after, _) in itertools.pairwise(through)),
                default=0.0,
            )
    return found


class MemberProcess:
    """One member. Its journal is a file of its own, which outlives it.

    Attributes:
        name: for journals and descriptions.
        died_at: when it was killed, monotonic; None while it lives or after an orderly stop.
        stopped_at: when it was asked to stop.
        frozen: the times between which it was frozen.
    """

    def __init__(self, name: str, servers: str, topic: str, group: str, folder: Path, **options: Any) -> None:
        """
        Args:
            options: of the `Consumer`, numbers and texts.
        """
        self.name = name
        self.died_at: float | None = None
        self.stopped_at: float | None = None
        self.frozen: list[tuple[float, float]] = []
        self._journal = folder / f"{name}.journal"
        self._log = folder / f"{name}.log"
        command = [
            sys.executable, __file__, servers, topic, group, str(self._journal),
        ]  # fmt: skip
        for key, value in {"client_id": name, **options}.items():
            command += ["--option", f"{key}={value}"]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def journal(self) -> Journal:
        """What it has written down so far."""
        return read_journal(self.name, self._journal)

    def said(self) -> str:
        """What it has said on standard error."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def kill(self) -> None:
        """Ends it as a crash would."""
        if self._process.poll() is None:
            self.died_at = time.monotonic()
            self._process.kill()
        self._reap()

    def stop(self, timeout: float = 20.0) -> int:
        """Asks it to stop, and returns its exit status."""
        self.stopped_at = time.monotonic()
        self._process.send_signal(signal.SIGTERM)
        return self._reap(timeout)

    def freeze(self) -> None:
        """Stops it where it is."""
        self._process.send_signal(signal.SIGSTOP)
        self.frozen.append((time.monotonic(), float("inf")))

    def thaw(self) -> None:
        """Lets it go on."""
        self.frozen[-1] = (self.frozen[-1][0], time.monotonic())
        self._process.send_signal(signal.SIGCONT)

    def _reap(self, timeout: float | None = None) -> int:
        status = self._process.wait(timeout)
        assert self._process.stdin is not None
        self._process.stdin.close()
        return status


# The member ---


class _JournalWriter:
    """The journal of this process: one write a line, so that it is whole whenever the process ends."""

    def __init__(self, file: TextIO) -> None:
        self._file = file

    def __call__(self, kind: str, *words: object) -> None:
        self._file.write(" ".join(map(str, (kind, f"{time.monotonic():.6f}", *words))) + "\n")
        self._file.flush()


def main() -> None:
    """Consumes until SIGTERM, and writes down what happens."""
    parser = argparse.ArgumentParser(description="A group member that writes down what it gets.")
    for name in ("servers", "topic", "group", "journal"):
        parser.add_argument(name)
    parser.add_argument("--option", action="append", default=[])
    told = parser.parse_args()
    options = dict(one.split("=", 1) for one in told.option)
    typed: dict[str, Any] = {
        key: float(text) if text.replace(".", "", 1).isdigit() else text for key, text in options.items()
    }
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    stopping = threading.Event()
    with Path(told.journal).open("a", encoding="utf-8") as file:
        write = _JournalWriter(file)
        consumer = Consumer(
            told.servers, told.topic, group=told.group, start="earliest",
            on_assigned=lambda places: write("assigned", *(number for _, number in places)),
            on_revoked=lambda places: write("revoked", *(number for _, number in places)),
            on_lost=lambda places: write("lost", *(number for _, number in places)),
            **typed,
        )  # fmt: skip

        def stop(*_: object) -> None:
            stopping.set()
            consumer.wakeup()

        signal.signal(signal.SIGTERM, stop)
        write("started")
        while not stopping.is_set():
            try:
                records = consumer.poll(POLL_S, BATCH)
            except MemberFenced as error:
                write("fenced", error.details.get("reason"))
                continue
            for partition, first, after in _runs(records):
                write("got", partition, first, after)
        write("closing")
        with contextlib.suppress(ZBrokerError):  # others do the work again
            consumer.commit()  # all that was handed out is written down
        consumer.close()
        write("closed")


def _runs(records: list[Any]) -> list[tuple[int, int, int]]:
    """Records as ranges of offsets, by partition."""
    found: list[tuple[int, int, int]] = []
    for record in records:
        if found and found[-1][0] == record.partition and found[-1][2] == record.offset:
            found[-1] = (record.partition, found[-1][1], record.offset + 1)
        else:
            found.append((record.partition, record.offset, record.offset + 1))
    return found


def _exit_with_parent() -> None:
    """Whoever started this process holds the other end of standard input."""
    while os.read(0, 4096):
        pass
    os._exit(1)


if __name__ == "__main__":
    main()
