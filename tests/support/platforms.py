"""Tests that run only on other platforms: the marker `platforms`, and the option `--platform`."""

from __future__ import annotations

import pytest

TARGETS = ("windows", "arm", "32bit", "lowest")
"""The tox environments whose own Python runs the tests. The marker means these, unless it names others."""
WINE = "wine"
"""The part of `tox -e windows` in which a Python for Linux runs the tests, and drives the Python for Windows."""


def add_option(parser: pytest.Parser) -> None:
    """Adds `--platform` to pytest's options."""
    parser.addoption("--platform", choices=(*TARGETS, WINE), help="also run the tests that are marked for it")


def is_due(marked: tuple[str, ...] | None, platform: str | None) -> bool:
    """Returns whether a test runs on a platform.

    Args:
        marked: the arguments of the test's marker `platforms`, or None if the test has no such marker.
        platform: the value of `--platform`.
    """
    if marked is None:
        return platform != WINE
    if unknown := set(marked) - {*TARGETS, WINE}:
        raise pytest.UsageError(f"the marker `platforms` names {sorted(unknown)}; it takes {(*TARGETS, WINE)}")
    return platform in (marked or TARGETS)


def select(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Takes the tests that are not due out of `items`."""
    platform = config.getoption("platform")
    due, others = [], []
    for item in items:
        marker = item.get_closest_marker("platforms")
        (due if is_due(marker and marker.args, platform) else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = due
