"""Serves each module under the name that it had up to version 0.22, for programs and pickles of that time.

An old name gives the same module object as the new name. zbroker itself uses only the new names.
`import zbroker` loads this module, so it imports next to nothing.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

NEW_NAMES = {
    "_system": "base.system",
    "_util": "base",
    "archive": "data.archive",
    "bridge": "data.bridge",
    "broker": "core.broker",
    "config": "node.config",
    "console": "operations.console",
    "deploy": "operations.deploy",
    "groups": "core.groups",
    "kafka": "gateways.kafka",
    "kafka_shared": "shared.kafka",
    "log": "core.log",
    "machines": "shared.placement.machines",
    "metadata": "core.metadata",
    "mqtt": "gateways.mqtt",
    "mqtt_shared": "shared.mqtt",
    "mqtt_shared.patterns": "protocol.mqtt_patterns",
    "notify": "operations.notify",
    "placement": "shared.placement",
    "plain": "gateways.plain",
    "protocol.lag": "shared.lag",
    "queries": "data.queries",
    "queries.binding": "data.queries.column_types.binding",
    "queries.column_uses": "data.queries.column_types.column_uses",
    "queries.corrections": "data.queries.column_types.corrections",
    "queries.exact_types": "data.queries.column_types.exact_types",
    "queries.null_columns": "data.queries.column_types.null_columns",
    "queries.pitfalls": "data.queries.column_types.pitfalls",
    "queue_settings": "shared.queue_settings",
    "queues": "core.queues",
    "replication": "core.replication",
    "reserve": "core.admin_reserve",
    "schemas": "shared.schemas",
    "security": "shared.security",
    "serving": "gateways.reading",
    "serving.connection": "gateways.http.connection",
    "serving.http_server": "gateways.http.server",
    "serving.parameters": "gateways.http.parameters",
    "topics": "shared.topics",
    "transactions": "core.transactions",
    "units": "base.units",
    "views": "data.views",
    "web": "gateways.web",
}
"""The new name for each old name, both below `zbroker`. A package's modules follow it, unless they have a row."""


def new_name(name: str) -> str:
    """Returns today's name of a module.

    >>> new_name("zbroker.security.keys"), new_name("zbroker.client"), new_name("shop.units")
    ('zbroker.shared.security.keys', 'zbroker.client', 'shop.units')
    """
    top, *parts = name.split(".")
    if top == "zbroker":
        for end in range(len(parts), 0, -1):
            if moved := NEW_NAMES.get(".".join(parts[:end])):
                return ".".join([top, moved, *parts[end:]])
    return name


def _half_new_names() -> dict[str, str]:
    """Returns today's names for the modules that have left a package, by the package's new name and their old one.

    Python asks for such a name, since `from zbroker.serving import http_server` appends to the package's `__name__`.
    """
    left = [f"zbroker.{old}".rpartition(".") for old in NEW_NAMES if "." in old]
    return {f"{new_name(package)}.{module}": new_name(f"{package}.{module}") for package, _, module in left}


class _Finder:
    """Finds old names for `sys.meta_path`.

    It has to come before Python's finders. These would find an old name's file in its package's new folder, and
    would run the module a second time.
    """

    def __init__(self) -> None:
        self._half_new_names = _half_new_names()

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        """Returns the spec of an old name. It imports nothing, since Python holds its global import lock meanwhile."""
        target = self._half_new_names.get(name) or new_name(name)
        if target == name:
            return None
        packages = target.split(".")[1:-1]
        found = PathFinder.find_spec(target, ["/".join([top, *packages]) for top in sys.modules["zbroker"].__path__])
        if found is None:
            return None
        spec = ModuleSpec(name, _Loader(found), origin=found.origin)  # type: ignore[arg-type]
        spec.submodule_search_locations = found.submodule_search_locations
        return spec


class _Loader:
    """Loads a module by its new name. `found` is the spec of that name."""

    def __init__(self, found: ModuleSpec) -> None:
        self._found: Any = found

    def create_module(self, _spec: ModuleSpec) -> ModuleType:
        """Imports the module, and remembers its spec."""
        module = importlib.import_module(self._found.name)
        self._found = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Gives the module its own spec back, which Python has just replaced by that of the old name."""
        module.__spec__ = self._found

    def get_code(self, _name: str) -> Any:
        """Returns the module's code, for `python -m`."""
        return self._found.loader.get_code(self._found.name)

    def get_data(self, path: str) -> Any:
        """Returns the bytes of a package's file, for `pkgutil.get_data`."""
        return self._found.loader.get_data(path)


def serve_old_names() -> None:
    """Makes the old names importable."""
    sys.meta_path.insert(0, _Finder())
