"""The examples in docstrings run as written."""

from __future__ import annotations

import doctest
import importlib
import pkgutil

import pytest

import zbroker

MODULES = sorted(
    module.name
    for module in pkgutil.walk_packages(zbroker.__path__, "zbroker.")
    if not module.name.endswith(("__main__", ".s3_store"))  # the latter needs the extra `s3`
)


@pytest.mark.parametrize("name", MODULES)
def test_examples(name: str) -> None:
    module = importlib.import_module(name)
    assert doctest.testmod(module).failed == 0
