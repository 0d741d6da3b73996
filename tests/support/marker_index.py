"""A pytest plugin with which a series of runs collects all tests once, instead of in each worker of each run.

`--write-index FILE` stores the markers of each file's tests. With `--index FILE`, pytest imports no file in which `-m`
would select nothing. A file that the index lacks, such as one with a failing import, is always collected.
"""

from __future__ import annotations

import json
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression


def pytest_addoption(parser):
    parser.addoption("--write-index", type=Path, help="store the markers of all tests in this file, and run no test")
    parser.addoption("--index", type=Path, help="import only the files in which this index has a test for -m")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    collected = list(items)
    yield  # other plugins add markers, and take the deselected tests out of `items`
    if index := config.getoption("write_index"):
        files = defaultdict(set)
        for item in collected:
            files[str(item.path)].add(frozenset(marker.name for marker in item.iter_markers()))
        index.write_text(json.dumps(files, default=list), encoding="utf-8")
        pytest.exit(f"indexed {len(collected)} tests", returncode=0)


def pytest_ignore_collect(collection_path, config):
    index = config.getoption("index")
    expression = config.getoption("markexpr")
    if index and expression and str(collection_path) in _unselected_files(index, expression):
        return True
    return None


@cache
def _unselected_files(index, expression):
    selects = Expression.compile(expression).evaluate
    files = json.loads(index.read_text(encoding="utf-8"))
    return {file for file, tests in files.items() if not any(selects(markers.__contains__) for markers in tests)}
