"""The files that the project consists of."""

from __future__ import annotations

import shutil
import subprocess
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]


@cache
def files() -> tuple[str, ...]:
    """Their paths below `ROOT`: what git tracks, or without git what setuptools has listed for the sdist."""
    if (ROOT / ".git").exists() and shutil.which("git"):
        listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True).stdout
        names = listed.decode().split("\0")
    else:
        names = (ROOT / "zbroker.egg-info" / "SOURCES.txt").read_text(encoding="utf-8").splitlines()
        names = [name for name in names if not name.startswith("zbroker.egg-info/")]
    return tuple(name for name in names if (ROOT / name).is_file())
