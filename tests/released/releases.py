"""The released commits, taken from git's history, and how to run their code."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from support.tools import missing, need

FIRST = "8316e9e"
SECOND = "450fbdc"
THIRD = "f7217dc"
FOURTH = "183117b"
FIFTH = "5d30de6"
SIXTH = "69b785e"
"""Version 0.9.5."""
SEVENTH = "abe1519"
EIGHTH = "64ce33d"
NINTH = "2dcfcbe"
TENTH = "da8c413"
ELEVENTH = "357d5fc"
"""Only what it has added is frozen: packs and views."""
TWELFTH = "80a94cd"
"""Version 0.22.0."""
THIRTEENTH = "20d0610"
"""Version 0.25.0."""
OLDEST_PEER = "644840c"
"""Version 0.25.1. As of all versions before 0.28, only its stored data, producers and consumers count."""
FOURTEENTH = "20099e7"
"""Version 0.26.0."""
FIFTEENTH = "47b1c51"
"""Version 0.27.0, shortly before its release, with the same formats."""
SIXTEENTH = "cb0036a"
"""Version 0.28.0, shortly before its release, with the same formats. Only what it has added is frozen."""
LAST = "c28f642"
"""Version 0.28.0, the released one. The programs that follow its manual keep working."""
HERE = Path(__file__).parent


class Release:
    """One commit's package and examples in a folder. It is pure Python, and today's dependencies include its own."""

    def __init__(self, commit: str, folder: Path) -> None:
        self.commit, self.folder = commit, folder
        self.variables = {"PYTHONPATH": f"{folder}{os.pathsep}{HERE / 'programs'}", "PYTHONSAFEPATH": "1"}
        """What makes a Python import this zbroker, in whatever folder it runs."""
        if not (folder / "zbroker").exists():
            self._extract()
        assert self.python("-c", "import zbroker; print(zbroker.__file__)").stdout.startswith(str(folder))

    def _extract(self) -> None:
        commit = self.commit
        paths = ["zbroker", "examples", ":(exclude,glob)**/target/**"]
        archive = subprocess.run([need("git"), "archive", commit, *paths], cwd=HERE.parents[1], capture_output=True)
        if archive.returncode:
            missing(f"commit {commit} is not here; a shallow clone needs `git fetch --unshallow`")
        subprocess.run([need("tar"), "-x"], cwd=self.folder, input=archive.stdout, check=True)

    @contextmanager
    def for_children(self) -> Iterator[None]:
        """Makes the processes that start meanwhile run this release."""
        with patch.dict(os.environ, self.variables):
            yield

    def python(self, *arguments: object, given: str = "", timeout: float = 100) -> subprocess.CompletedProcess[str]:
        """Runs Python with this release until it ends, which it must do without an error."""
        done = subprocess.run(
            [sys.executable, *map(str, arguments)],
            env=os.environ | self.variables,
            input=given,
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        assert done.returncode == 0, done.stderr
        return done
