"""What the examples need: Node.js with the packages of examples/node."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from support.javascript import installed_examples


@pytest.fixture(scope="session")
def javascript() -> Path:
    """The folder of the JavaScript examples, its packages in place."""
    return installed_examples()


@pytest.fixture(scope="session")
def run_javascript(javascript: Path) -> Callable[..., str]:
    """Runs a module's text beside the examples, with standard input; answers with its output."""

    def run(script: str, given: str = "") -> str:
        done = subprocess.run(
            ["node", "--input-type=module", "--eval", script],
            cwd=javascript, input=given, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run
