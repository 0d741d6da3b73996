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
        [sys.executable, "-c", command, "setup.cfg"],
        cwd=folder,
        env=os.environ | {"COLUMNS": "200"},  # it would wrap its lines
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture
def skeleton(tmp_path: Path) -> Path:
    """A zbroker whose modules are all empty, and the contracts without their exceptions."""
    for module in (ROOT / "zbroker").rglob("*.py"):
        empty = tmp_path / module.relative_to(ROOT)
        empty.parent.mkdir(parents=True, exist_ok=True)
        empty.touch()
    (tmp_path / "setup.cfg").write_text(re.sub(r"ignore_imports =(\n +.+)+", "", (ROOT / "setup.cfg").read_text()))
    return tmp_path


def test_the_root_command_loads_only_its_own_package_by_name() -> None:
    """import-linter does not see these imports, so one of another package could get around a layer."""
    assert [target for target in COMMANDS.values() if not target.startswith("zbroker.cli.")] == []


def test_a_skeleton_with_a_type_checking_import_keeps_the_contracts(skeleton: Path) -> None:
    (skeleton / "zbroker/protocol/__init__.py").write_text(
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import datetime\n"
    )
    done = lint(skeleton)
    assert f"Contracts: {len(contracts())} kept, 0 broken." in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0


FORBIDDEN = [
    ("protocol", "zbroker.core.log", "The folders are layered"),
    ("core/log", "zbroker.core.replication", "Each folder is layered inside"),
    ("core/groups", "zbroker.core.metadata", "Each folder is layered inside"),
    ("core/broker", "zbroker.node", "The folders are layered"),
    ("node", "zbroker.cli", "The folders are layered"),
    ("cli", "zbroker.testing", "The folders are layered"),
    ("client", "zbroker.streams", "The folders are layered"),
    ("client", "zbroker.cli", "The folders are layered"),
    ("gateways/web", "zbroker.cli", "The folders are layered"),
    ("gateways/web", "zbroker.operations.console", "The folders are layered"),
    ("formats", "zbroker.gateways.reading", "The folders are layered"),
    ("formats", "click", "Formats know nothing"),
    ("data/bridge/sql", "zbroker.data.bridge.mqtt", "The kinds of bridges"),
    ("node", "zbroker.client", "The folders are layered"),
    ("core/log", "zbroker.client", "The folders are layered"),
    ("client", "zbroker.core.log", "Clients do not import the node"),
    ("streams", "zbroker.node.config", "Clients do not import the node"),
    ("streams/task", "zbroker.streams.worker", "Stream processing is layered"),
    ("streams/task", "sqlite3", "A stream task does no I/O"),
    ("shared/placement", "zbroker.shared.security", "The shared rules are layered"),
    ("base/system", "zbroker.base.text", "The modules for systems"),
    ("node/config", "zbroker.node.reactor", "The configuration imports nothing else"),
    ("protocol", "time", "What decides touches no clock"),
    ("shared/placement", "zmq", "What decides touches no clock"),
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


def test_units_import_not_even_the_errors(skeleton: Path) -> None:
    (skeleton / "zbroker/base/units.py").write_text("import zbroker.errors\n")
    assert "Units import nothing of zbroker BROKEN" in lint(skeleton).stdout
