"""Runs members of a consumer group as real processes. Each logs to a file, its journal, what it receives and when.

A test can stop, kill and freeze them; `zbroker.testing.journals` checks what they wrote. A member ends with the process
that started it. Run as a module, this file is such a member.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any, TextIO

from zbroker.base.system import node_processes
from zbroker.client.consumer.consumer import Consumer
from zbroker.errors import MemberFenced, ZBrokerError
from zbroker.testing.journals import Journal, read_journal

POLL_S = 0.5
BATCH = 500


class MemberProcess:
    """A group member in a separate process.

    The member logs what it receives to a journal file. The file remains after the process has ended.

    Attributes:
        name: the member's name in journals and descriptions.
        died_at: the monotonic time when it was killed. None while it runs, and after a graceful stop.
        stopped_at: the time when the member was asked to stop.
        frozen: the start and end of each period in which it was frozen.
    """

    def __init__(self, name: str, servers: str, topic: str, group: str, folder: Path, **options: Any) -> None:
        """Starts the member.

        Args:
            **options: arguments for the `Consumer`. Only numbers and strings are supported.
        """
        self.name = name
        self.died_at: float | None = None
        self.stopped_at: float | None = None
        self.frozen: list[tuple[float, float]] = []
        self._journal = folder / f"{name}.journal"
        self._log = folder / f"{name}.log"
        command = ["-m", "zbroker.testing.members", servers, topic, group, str(self._journal)]
        for key, value in {"client_id": name, **options}.items():
            command += ["--option", f"{key}={value}"]
        with self._log.open("ab") as log:
            self._process = node_processes.start_python(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def journal(self) -> Journal:
        """Returns the member's journal so far."""
        return read_journal(self.name, self._journal)

    def said(self) -> str:
        """Returns what the member has written to standard error."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def kill(self) -> None:
        """Kills the member to simulate a crash."""
        if self._process.poll() is None:
            self.died_at = time.monotonic()
            self._process.kill()
        self._reap()

    def stop(self, timeout: float = 20.0) -> int:
        """Stops the member gracefully, and returns its exit status."""
        self.stopped_at = time.monotonic()
        node_processes.ask_to_stop(self._process)
        return self._reap(timeout)

    def freeze(self) -> None:
        """Suspends the member's process."""
        node_processes.freeze(self._process)
        self.frozen.append((time.monotonic(), float("inf")))

    def thaw(self) -> None:
        """Resumes a frozen member."""
        self.frozen[-1] = (self.frozen[-1][0], time.monotonic())
        node_processes.thaw(self._process)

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
    args = parser.parse_args()
    options = dict(one.split("=", 1) for one in args.option)
    typed: dict[str, Any] = {
        key: float(text) if text.replace(".", "", 1).isdigit() else text for key, text in options.items()
    }
    node_processes.watch_parent(lambda: os._exit(1))
    stopping = threading.Event()
    with Path(args.journal).open("a", encoding="utf-8") as file:
        write = _JournalWriter(file)
        consumer = Consumer(
            args.servers, args.topic, group=args.group, start="earliest",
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


if __name__ == "__main__":
    main()
