"""CRC-32C, from the `crc32c` package's extension module.

Importing the package itself loads its command line and looks up its version, which takes a tenth of a node's start. So
the extension is loaded alone where it is found, and the package is imported where it is not.
"""

from __future__ import annotations

import importlib
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import TYPE_CHECKING

__all__ = ["crc32c"]


def _load() -> ModuleType:
    package = find_spec("crc32c")
    folders = package and package.submodule_search_locations
    spec = PathFinder.find_spec("crc32c._crc32c", folders) if folders else None
    if spec is None or spec.loader is None:
        return importlib.import_module("crc32c")
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    from crc32c import crc32c
else:
    crc32c = _load().crc32c
