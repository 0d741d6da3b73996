"""The load generator of the scenario `fleet`: one program in Go for all systems, built when it is first needed."""

from __future__ import annotations

import functools
import shutil

from bench.peers.base import Client, Unsupported
from bench.peers.installer import HOME, LOAD, run

PROGRAM = HOME / "fleet"


def devices(wire: str) -> Client:
    """The generator, speaking this system's protocol."""
    return Client("devices", (str(PROGRAM),), frozenset({"fleet"}), args={"wire": wire})


@functools.cache
def build() -> None:
    """It needs Go's standard library alone."""
    if not shutil.which("go"):
        raise Unsupported("the fleet's load generator needs Go")
    run("go", "build", "-C", LOAD / "fleet", "-buildvcs=false", "-o", PROGRAM.absolute(), ".")
