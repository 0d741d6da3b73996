"""Finds paths whose file system does not answer, such as a share of a NAS that is off, without hanging on them.

A child process touches the paths: this file, run as a script. A thread would not do. A lookup that waits behind another
process's lookup cannot be killed, so the thread's process could never end, and would keep its ports and locks.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterable
from pathlib import Path

ANSWER_MAX_S = 5.0


class Probe:
    """Touches paths, all at once. An error counts as an answer. The constructor raises `OSError`."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._waiting = dict(enumerate(dict.fromkeys(paths)))
        self._is_done = threading.Event()
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._answers = process.stdout
        process.stdin.write(b" ".join(map(_encode, self._waiting.values())) + b"\n")
        process.stdin.flush()
        self._answers.readline()  # the time that Python takes to start is not the paths' fault
        self._thread = threading.Thread(target=self._read_answers, name="probe", daemon=True)
        self._thread.start()

    def wait(self, timeout: float) -> list[Path]:
        """Waits for all answers. Returns the paths that have none yet, in the given order."""
        return [] if self._is_done.wait(timeout) else list(self._waiting.copy().values())

    def close(self) -> None:
        """Kills the child process, without waiting."""
        self._process.kill()

    def join(self) -> None:
        """Waits until the child process is gone, which may take until the paths answer."""
        self._thread.join()

    def _read_answers(self) -> None:
        with self._process:
            while self._waiting and (line := self._answers.readline()):
                del self._waiting[int(line)]
        self._is_done.set()


def unanswered(paths: Iterable[Path]) -> list[Path]:
    """Returns the paths that have not answered within `ANSWER_MAX_S`."""
    with contextlib.closing(Probe(paths)) as probe:
        return probe.wait(ANSWER_MAX_S)


def _encode(path: Path) -> bytes:
    try:
        return os.fsencode(path).hex().encode()
    except UnicodeEncodeError:  # no such file can exist
        return os.fsencode(os.devnull).hex().encode()


def _touch(number: int, path: bytes) -> None:
    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path):  # a cache may have answered that
            with open(path, "rb") as file:
                file.read(1)
    os.write(1, b"%d\n" % number)


def _main() -> None:
    words = sys.stdin.readline().split()
    os.write(1, b"\n")
    for number, word in enumerate(words):
        threading.Thread(target=_touch, args=(number, bytes.fromhex(word)), daemon=True).start()
    sys.stdin.read()  # until the parent is done, or dead


if __name__ == "__main__":
    _main()
