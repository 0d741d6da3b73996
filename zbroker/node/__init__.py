"""A running node: the sockets, files, threads and signals around the `Broker`, which does no I/O itself.

`run` starts and stops a node, `signals` handles its signals, and `reactor` is its event loop. `listeners` serves
clients, `peers` the other nodes, and `monitoring` whoever watches. Gateways use some of these parts, so importing
the package does not load the broker.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zbroker.node.run import run_node

__all__ = ["run_node"]


def __getattr__(name: str) -> Any:
    """Loads `run_node` when it is first used."""
    if name == "run_node":
        return importlib.import_module("zbroker.node.run").run_node
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
