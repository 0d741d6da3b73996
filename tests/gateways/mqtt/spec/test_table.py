"""Each rule that binds a server has a test, or is left out for a reason that the manual gives."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest
from gateways.mqtt.spec.rules import ALL, CLIENTS, LEFT_OUT, ids_in

FOLDER = Path(__file__).parent


def left_out(version):
    return ids_in(" ".join(by_version.get(version, "") for by_version in LEFT_OUT.values()))


def named_by_tests(version):
    modules = [import_module(f"gateways.mqtt.spec.{file.stem}") for file in FOLDER.glob("test_*.py")]
    tests = [value for module in modules for name, value in vars(module).items() if name.startswith("test_")]
    return {one for test in tests for one in getattr(test, "rules", {}).get(version, ())}


@pytest.mark.parametrize(("version", "count"), [(4, 141), (5, 251)])
def test_each_rule_has_one_place_in_the_table(version, count):
    assert len(ids_in(ALL[version])) == count
    assert ids_in(CLIENTS[version]) | left_out(version) <= ids_in(ALL[version])
    assert not ids_in(CLIENTS[version]) & left_out(version)


@pytest.mark.parametrize("version", [4, 5])
def test_the_tests_name_all_rules_of_a_server_and_no_others(version):
    due = ids_in(ALL[version]) - ids_in(CLIENTS[version]) - left_out(version)
    named = named_by_tests(version)
    assert {"untested": due - named, "unknown": named - due} == {"untested": set(), "unknown": set()}


def test_the_manual_lists_the_rules_that_are_left_out():
    manual = (FOLDER.parents[3] / "docs/internals/mqtt.md").read_text()
    for reason, by_version in LEFT_OUT.items():
        (row,) = [line for line in manual.splitlines() if line.startswith(f"| {reason} |")]
        cells = [re.sub(r" to [\d.]+-", "..", cell).replace(",", "") for cell in row.split("|")[2:4]]
        assert [ids_in(cell) for cell in cells] == [ids_in(by_version.get(version, "")) for version in (4, 5)]
