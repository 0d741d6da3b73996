"""examples/shop passes its own test, run as its README says."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from support.patience import PATIENCE
from support.tools import missing

from zbroker.testing.nodes import free_ports

SHOP = Path(__file__).parents[2] / "examples/shop"


def test_the_shop_passes_its_own_test(tmp_path):
    for library in ("fastapi", "httpx2"):
        if find_spec(library) is None:
            missing(f"{library} is not installed")
    folder = shutil.copytree(SHOP, tmp_path / "shop")
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp", tmp_path / "inner"]
    variables = os.environ | {"ZBROKER_STATE_DIR": str(tmp_path / "state")}
    variables["ZBROKER_SERVERS"] = f"127.0.0.1:{free_ports(1)}"  # the shell's cluster, which the test must leave alone
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=4 * PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr
