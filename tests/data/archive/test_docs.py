"""The first example of docs/guides/history.md runs as it is written."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from support.patience import PATIENCE
from support.tools import missing

PAGE = Path(__file__).parents[3] / "docs/guides/history.md"
TYPED = ("$ ", "    ")
"""How a command and its further lines begin."""
ON_STANDARD_ERROR = ("zbroker: ", "…")


def test_from_a_sensor_to_a_mean_and_a_frame(servers, tmp_path, monkeypatch):
    if find_spec("pandas") is None:
        missing("pandas is not installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", servers)
    page = PAGE.read_text(encoding="utf-8")
    lines = re.search(r"```console\n(.*?)```", page, re.DOTALL)[1].splitlines()
    commands = [line.removeprefix("$ ") for line in lines if line.startswith(TYPED)]
    script = "\n".join([f'zbroker() {{ "{sys.executable}" -m zbroker "$@"; }}', *commands])
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, timeout=4 * PATIENCE)
    printed = [line for line in lines if not line.startswith(TYPED + ON_STANDARD_ERROR)]
    assert done.stdout.splitlines() == printed, done.stderr

    names = {}
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names)
    assert sorted(names["frame"]["celsius"]) == [183, 189]
