"""Programs in other processes and languages."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from support.tools import need

EXAMPLES = Path(__file__).parents[3] / "examples" / "kafka"
FOREIGN = [
    pytest.mark.slow,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.keyless("these programs do not log in"),
]


def output(*command: object, cwd: Path | None = None) -> str:
    done = subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@cache
def java(project: Path = EXAMPLES / "java") -> tuple[str, ...]:
    """The start of a command that has the jars of a Maven project."""
    output(need("mvn"), "-q", "dependency:copy-dependencies", cwd=project)
    return need("java"), "-XX:TieredStopAtLevel=1", "-cp", f"{project}/target/dependency/*"


@contextlib.contextmanager
def running(out: Path, *command: object) -> Iterator[subprocess.Popen[bytes]]:
    """A process whose output goes to a file. It is killed at the end, with its children."""
    with (
        out.open("wb") as file,
        subprocess.Popen(
            list(map(str, command)), stdin=subprocess.PIPE, stdout=file, cwd=out.parent, process_group=0
        ) as process,
    ):
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
