"""The command that installs a missing extra works however zbroker was installed."""

from __future__ import annotations

import shlex
import sys
from importlib import metadata
from pathlib import Path

import pytest

from zbroker.base import extras

REQUIREMENTS = [
    "click>=8.1",
    'SQLAlchemy~=2.1; extra == "sql"',
    'psycopg[binary]>=3.2; extra == "sql"',
    "pyarrow>=16 ; extra == 'arrow'",
    'other; extra == "sql-more"',
    'zbroker[arrow,sql]; extra == "all"',
]


@pytest.fixture(autouse=True)
def installed(monkeypatch):
    monkeypatch.setattr(metadata, "requires", lambda _name: REQUIREMENTS)
    monkeypatch.setattr(extras.shutil, "which", lambda _name: None)


@pytest.mark.parametrize(
    ("extra", "packages"),
    [
        ("sql", ["SQLAlchemy~=2.1", "psycopg[binary]>=3.2"]),
        ("all", ["pyarrow>=16", "SQLAlchemy~=2.1", "psycopg[binary]>=3.2"]),
    ],
)
def test_the_command_lists_the_dependencies(extra, packages):
    assert shlex.split(extras.install_command(extra)) == [sys.executable, "-m", "pip", "install", *packages]


def test_a_clone_that_is_not_installed_is_given_by_its_path(monkeypatch):
    def requires(name):
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "requires", requires)
    target = shlex.split(extras.install_command("sql"))[-1]
    assert target.endswith("[sql]")
    assert Path(target.removesuffix("[sql]")) / "zbroker/base/extras.py" == Path(extras.__file__)


def test_an_environment_without_pip_uses_uv(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)
    monkeypatch.setattr(extras.shutil, "which", lambda name: f"/usr/bin/{name}")
    command = shlex.split(extras.install_command("arrow"))
    assert command == ["uv", "pip", "install", "--python", sys.executable, "pyarrow>=16"]
