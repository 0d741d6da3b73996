"""Drives the Python for Windows from Linux, in tests that are marked `platforms("wine")`.

Wine sees the project's folder and /tmp, as `Z:\\…`. It hands the environment's variables on.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import threading
from collections.abc import Mapping
from pathlib import Path

import pytest

ESCAPE_SEQUENCE = re.compile(r"\x1b\[[?\d;]*[A-Za-z]")


def windows_python() -> str:
    """Returns the Linux program that runs the Python for Windows, with zbroker and its extras."""
    return os.environ.get("WINDOWS_PYTHON") or pytest.fail("WINDOWS_PYTHON is not set; `tox -e windows` sets it")


def windows_path(path: Path | str) -> str:
    """Returns the name that Windows programs have for an absolute path."""
    return "Z:" + str(path).replace("/", "\\")


class Console:
    """The Python for Windows in a console of its own, where Ctrl-C reaches every process. A context manager."""

    def __init__(self, *arguments: str, cwd: Path, env: Mapping[str, str] | None = None) -> None:
        """Starts Python with `arguments`. `env` has further variables."""
        self._shown = b""
        self._keyboard, terminal = os.openpty()
        self.process = subprocess.Popen(
            ["setsid", "--ctty", windows_python(), *arguments],
            stdin=terminal, stdout=terminal, stderr=terminal, cwd=cwd, env={**os.environ, **(env or {})},
        )  # fmt: skip
        os.close(terminal)
        threading.Thread(target=self._read, args=[os.dup(self._keyboard)], daemon=True).start()

    def __enter__(self) -> Console:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._keyboard)
        print(self.shown())  # for the report of a failure

    def shown(self) -> str:
        """Returns the words that have appeared, with one space between them.

        Wine draws some spaces by moving the cursor, and breaks lines at 80 columns, also within a word.
        """
        return " ".join(ESCAPE_SEQUENCE.sub(" ", self._shown.decode(errors="replace")).split())

    def press_ctrl_c(self) -> None:
        os.write(self._keyboard, b"\x03")

    def _read(self, screen: int) -> None:
        with contextlib.suppress(OSError):  # Linux reports the end of a terminal as an error
            while data := os.read(screen, 4096):
                self._shown += data
        os.close(screen)
