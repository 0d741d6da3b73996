"""Node.js, and the packages that examples and tests need."""

import shutil
import subprocess
from pathlib import Path

from support.tools import missing
from support.tree import ROOT


def installed_examples() -> Path:
    """Installs the packages of the JavaScript examples, and returns the examples' folder."""
    folder = ROOT / "examples/node"
    install_packages(folder)
    return folder


def install_packages(folder: Path) -> None:
    """Installs the packages of a folder's package-lock.json, unless they are there."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        missing("the tests of JavaScript need node and npm, which are not on the PATH")
    version = subprocess.run(["node", "--version"], capture_output=True, text=True, check=True)
    numbers = tuple(map(int, version.stdout.strip().lstrip("v").split(".")[:2]))
    if numbers < (20, 15):
        missing(f"the tests of JavaScript need Node.js 20.15; this is {version.stdout.strip()}")
    import fcntl  # where there is no fcntl, no test comes here at the same time as another

    with (folder / "package-lock.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stamp = folder / "node_modules" / ".package-lock.json"
        wanted = folder / "package-lock.json"
        if not stamp.exists() or stamp.stat().st_mtime < wanted.stat().st_mtime:
            done = subprocess.run(["npm", "ci"], cwd=folder, capture_output=True, text=True)
            if done.returncode:
                missing(f"npm could not install the packages of {folder}: {done.stderr[-500:]}")
            stamp.touch()
