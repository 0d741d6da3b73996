"""The import contracts of setup.cfg: kept, complete, and able to fail."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from zbroker.cli.command_table import COMMANDS

ROOT = Path(__file__).parents[2]
PURE = ("broker", "groups", "log", "metadata", "protocol", "replication")


def contracts() -> dict[str, configparser.SectionProxy]:
    """The contracts by the last part of their section's name."""
    parser = configparser.ConfigParser()
    parser.read(ROOT / "setup.cfg")
    return {
        section.removeprefix("importlinter:contract:"): parser[section]
        for section in parser.sections()
        if section.startswith("importlinter:contract:")
    }


def lint(folder: Path) -> subprocess.CompletedProcess[str]:
    """import-linter over the zbroker in a folder, under this project's contracts."""
    command = "import sys; from importlinter.cli import lint_imports; sys.exit(lint_imports(sys.argv[1]))"
    return subprocess.run(
        [sys.executable, "-c", command, str(ROOT / "setup.cfg")],
        cwd=folder,
        env=os.environ | {"COLUMNS": "200"},  # it would wrap its lines
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture
def skeleton(tmp_path: Path) -> Path:
    """A zbroker with every package that the design names and only the imports that the contracts ignore."""
    names = [
        name.strip("() ")
        for contract in contracts().values()
        for row in contract.get("layers", "").split()
        for name in row.replace(":", "|").split("|")
        if name.strip("() ")
    ]
    for key in ("source_modules", "modules"):
        names += [name for contract in contracts().values() for name in contract.get(key, "").split()]
    for name in names:
        tmp_path.joinpath(*name.split(".")).mkdir(parents=True, exist_ok=True)
    for package in list(tmp_path.rglob("*")):
        (package / "__init__.py").touch()
    for contract in contracts().values():
        for line in contract.get("ignore_imports", "").strip().splitlines():
            module, imported = line.split(" -> ")
            tmp_path.joinpath(*module.split(".")).with_suffix(".py").write_text(f"import {imported}\n")
            if imported.startswith("zbroker."):
                tmp_path.joinpath(*imported.split(".")).with_suffix(".py").touch()
    return tmp_path


def test_every_module_has_its_layer() -> None:
    rows = " ".join(contracts()["broker-side"]["layers"].split() + contracts()["client-side"]["layers"].split())
    layered = set(rows.replace("(", " ").replace(")", " ").split())
    parts = {
        path.stem for path in (ROOT / "zbroker").iterdir() if path.suffix == ".py" or (path / "__init__.py").exists()
    }
    assert parts - {"__init__", "__main__"} <= {name.removeprefix("zbroker.") for name in layered}


def test_the_root_command_loads_only_its_own_package_by_name() -> None:
    """import-linter does not see these imports, so one of another package could get around a layer."""
    assert [target for target in COMMANDS.values() if not target.startswith("zbroker.cli.")] == []


def test_every_pure_package_is_kept_pure() -> None:
    listed = contracts()["pure"]["source_modules"].split()
    there = [f"zbroker.{name}" for name in PURE if (ROOT / "zbroker" / name).is_dir()]
    assert set(there) <= set(listed)


def test_a_skeleton_with_a_type_checking_import_keeps_the_contracts(skeleton: Path) -> None:
    (skeleton / "zbroker/protocol/__init__.py").write_text(
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import datetime\n"
    )
    done = lint(skeleton)
    assert f"Contracts: {len(contracts())} kept, 0 broken." in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0


FORBIDDEN = [
    ("units", "zbroker.errors", "The broker's side is layered"),
    ("protocol", "zbroker.log", "The broker's side is layered"),
    ("log", "zbroker.replication", "The broker's side is layered"),
    ("groups", "zbroker.metadata", "The broker's side is layered"),
    ("broker", "zbroker.node", "The broker's side is layered"),
    ("node", "zbroker.cli", "The broker's side is layered"),
    ("cli", "zbroker.testing", "The broker's side is layered"),
    ("client", "zbroker.streams", "The client's side is layered"),
    ("client", "zbroker.cli", "The client's side is layered"),
    ("web", "zbroker.cli", "The client's side is layered"),
    ("web", "zbroker.console", "The client's side is layered"),
    ("formats", "zbroker.serving", "The client's side is layered"),
    ("formats", "click", "Formats know nothing"),
    ("bridge/sql", "zbroker.bridge.mqtt", "The kinds of bridges"),
    ("node", "zbroker.client", "The broker never imports the client"),
    ("log", "zbroker.client", "The broker never imports the client"),
    ("client", "zbroker.log", "The client never imports the broker"),
    ("streams", "zbroker.config", "The client never imports the broker"),
    ("streams/task", "zbroker.streams.worker", "Stream processing is layered"),
    ("streams/task", "sqlite3", "A stream task does no I/O"),
    ("protocol", "time", "What decides touches no clock"),
    ("topics", "zmq", "What decides touches no clock"),
    ("protocol", "os.path", "What decides touches no clock"),
]


def test_each_forbidden_import_breaks_its_contract(skeleton: Path) -> None:
    """Each stands in a module of its own that nothing imports, so that none is reported as a step on another's way."""
    for number, (package, imported, _) in enumerate(FORBIDDEN):
        (skeleton / "zbroker" / package / f"offender{number}.py").write_text(f"import {imported}\n")
    done = lint(skeleton)
    assert done.returncode == 1, done.stdout + done.stderr
    # The report has a section for each broken contract, under its underlined name.
    _, *parts = re.split(r"(?m)^(.+)\n-+$", done.stdout.partition("Broken contracts\n")[2])
    reports = dict(zip(parts[::2], parts[1::2], strict=True))
    unnoticed = [
        (package, imported)
        for number, (package, imported, contract) in enumerate(FORBIDDEN)
        if not any(name.startswith(contract) and f".offender{number} ->" in text for name, text in reports.items())
    ]
    assert unnoticed == [], done.stdout
