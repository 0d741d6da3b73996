"""The examples in docstrings run as written."""

from __future__ import annotations

import doctest
import importlib
import pkgutil
from pathlib import Path

import pytest

import zbroker

MODULES = sorted(
    module.name
    for module in pkgutil.walk_packages(zbroker.__path__, "zbroker.")
    if not module.name.endswith(("__main__", ".s3_store"))  # the latter needs the extra `s3`
)


def has_examples(name: str) -> bool:
    path = Path(zbroker.__file__).parents[1].joinpath(*name.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return b">>> " in source.read_bytes()


@pytest.mark.slow
def test_every_module_can_be_imported() -> None:
    for name in MODULES:
        assert importlib.import_module(name).__name__ == name


@pytest.mark.parametrize("name", list(filter(has_examples, MODULES)))
def test_examples(name: str) -> None:
    module = importlib.import_module(name)
    assert doctest.testmod(module).failed == 0
