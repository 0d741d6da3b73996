"""The error message for a missing extra, with a command that installs the extra's dependencies.

The command lists the dependencies instead of `zbroker[extra]`. It then works in any folder, whether zbroker came from
a clone, a wheel or a git URL, and it never asks a package index for zbroker itself.
"""

from __future__ import annotations

import importlib.util
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from zbroker.base.text import shell_command

_SOURCE_FOLDER = Path(__file__).parents[2]


def missing_extra(feature: str, extra: str) -> str:
    """Returns the error message for a feature whose extra is not installed."""
    return f"{feature} needs the extra `{extra}`; install it with `{install_command(extra)}`"


def install_command(extra: str) -> str:
    """Returns a shell command that installs an extra's dependencies for the Python that is running."""
    packages = _dependencies(extra, _installed_requirements())
    if not packages:  # zbroker runs from a clone that is not installed, or was installed before the extra existed
        packages = [f"{_SOURCE_FOLDER}[{extra}]"]
    if importlib.util.find_spec("pip") is None and shutil.which("uv"):  # uv's environments have no pip
        return shell_command("uv", "pip", "install", "--python", sys.executable, *packages)
    return shell_command(sys.executable, "-m", "pip", "install", *packages)


def _installed_requirements() -> list[str]:
    from importlib import metadata  # slow to import, and only needed for an error

    try:
        return metadata.requires("zbroker") or []
    except metadata.PackageNotFoundError:
        return []


def _dependencies(extra: str, requirements: Sequence[str]) -> list[str]:
    """Returns the requirements of an extra, including the requirements of other extras that it refers to."""
    found: list[str] = []
    for requirement in requirements:
        package, _, marker = requirement.partition(";")
        if not re.search(rf"""extra *== *["']{re.escape(extra)}["']""", marker):
            continue
        if reference := re.match(r"zbroker\[(.+)\]", package):
            for other in reference[1].split(","):
                found += _dependencies(other.strip(), requirements)
        else:
            found.append(package.strip())
    return found
