"""Each environment is what the docs say it is, and has what it needs."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version
from support.tree import ROOT

import zbroker

DEVELOPERS_EXTRAS = {"browser", "dev", "docs", "lint", "test", "types"}
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
USER_EXTRAS = sorted(PROJECT["optional-dependencies"].keys() - DEVELOPERS_EXTRAS)


def lower_bounds(extras: list[str]) -> dict[str, Version]:
    """Returns the lowest version of each package that an installation with these extras allows."""
    lines = PROJECT["dependencies"] + [line for extra in extras for line in PROJECT["optional-dependencies"][extra]]
    bounds: dict[str, Version] = {}
    for requirement in map(Requirement, lines):
        if requirement.name != "zbroker" and (requirement.marker is None or requirement.marker.evaluate()):
            (bound,) = (Version(one.version) for one in requirement.specifier if one.operator in (">=", "~="))
            bounds[requirement.name] = max(bound, bounds.get(requirement.name, bound))
    return bounds


def test_the_environments_install_every_extra_of_users() -> None:
    script = (ROOT / "tests/platforms/environments/common.sh").read_text(encoding="utf-8")
    assert f"user_extras={','.join(USER_EXTRAS)}" in script.splitlines()


@pytest.mark.platforms
def test_the_platform_is_the_one_that_was_asked_for(pytestconfig: pytest.Config) -> None:
    expected = {
        "windows": ("win32", "AMD64", 2**63 - 1, "3.12."),
        "arm": ("linux", "aarch64", 2**63 - 1, "3.12."),
        "32bit": ("linux", "i686", 2**31 - 1, "3.11."),
        "lowest": ("linux", platform.machine(), 2**63 - 1, "3.11."),
    }
    found = (sys.platform, platform.machine(), sys.maxsize, platform.python_version()[:5])
    assert found == expected[pytestconfig.getoption("platform")]
    assert "site-packages" in Path(zbroker.__file__).parts


@pytest.mark.platforms("lowest")
def test_each_package_has_its_lowest_version() -> None:
    """A bound such as 2.32 stands for the first 2.32.x that has not been withdrawn."""
    for name, bound in lower_bounds(USER_EXTRAS).items():
        assert Version(metadata.version(name)).release[: len(bound.release)] == bound.release, name


@pytest.mark.platforms("windows")
def test_an_installation_without_extras_has_named_time_zones() -> None:
    program = """
import datetime, importlib.util, zoneinfo
assert not zoneinfo.TZPATH and not importlib.util.find_spec("starlette")
print(datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")).utcoffset())
"""
    python = Path(os.environ["WINDOWS_PLAIN_VENV"], "Scripts", "python.exe")
    done = subprocess.run([python, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "2:00:00\n", done.stderr
