"""A pytest plugin with which every second worker collects the folders of tests/ from the end.

In a new clone, compiling the test files takes longer than importing them. Workers that go in the same order each
compile every file; workers that meet in the middle find the other half in the cache. The tests' order stays the same.
"""

from __future__ import annotations

import pytest


def is_due(config):
    """Returns whether this is an odd worker of a run that names no paths."""
    worker = getattr(config, "workerinput", {}).get("workerid", "gw0")
    return worker[-1] in "13579" and config.args_source == pytest.Config.ArgsSource.TESTPATHS


class Backwards:
    """Reverses the folders before they are collected, and restores their order before other plugins see the tests."""

    def __init__(self):
        self._places = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        report = yield
        if collector.nodeid == "tests":
            self._places = {child.name: place for place, child in enumerate(report.result)}
            report.result.reverse()
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        depth = len(config.rootpath.parts) + 1
        items.sort(key=lambda item: self._places[item.path.parts[depth]])
        return (yield)
