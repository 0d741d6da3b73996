"""`--keys`: nodes get a cluster key, and clients the key of a user whose rights are checked at every request.

Both travel in the environment, which nodes and load generators inherit.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from pathlib import Path

from zbroker.testing.nodes import ClusterProcesses, set_test_key

HELP = "zbroker with keys; its clients are a user who is no administrator"


def choose(keys: bool) -> None:
    """Turns keys on or off for the rest of this process, whatever the shell has set."""
    folder = Path(tempfile.mkdtemp(prefix="bench-keys-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    set_test_key(folder / "cluster.key" if keys else None)


def become_user(cluster: ClusterProcesses) -> None:
    """If keys are on, clients that start from now on are a new user of a cluster."""
    if key := os.environ.get("ZBROKER_TEST_KEY"):
        file = Path(key).with_name("bench.key")
        file.unlink(missing_ok=True)
        cluster.admin.add_user("bench", file, read="*", write="*", manage="*", group="*")
        os.environ["ZBROKER_KEY"] = str(file)


def become_admin() -> None:
    """Undoes `become_user`."""
    os.environ["ZBROKER_KEY"] = os.environ.get("ZBROKER_TEST_KEY", "")
