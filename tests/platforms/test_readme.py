"""The README's first steps: its node, its commands and its Python program. Only the ports are others.

No shell runs them, because Wine has no PowerShell. tests/docs/test_commands.py runs them in bash.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_line import serving
from support.patience import PATIENCE
from support.tree import ROOT

from zbroker.base.system import WINDOWS
from zbroker.testing.nodes import PORTS_A_NODE, free_ports

pytestmark = [pytest.mark.platforms, pytest.mark.timeout(900)]

BLOCK = re.compile(r"(<!-- not run:[^>]*-->\n)?```(console|python|powershell)\n(.*?)```", re.DOTALL)


def programs() -> dict[str, list[str]]:
    """Returns how a reader's programs are started. On Windows they are those of an installation without extras."""
    if WINDOWS:
        scripts = Path(os.environ["WINDOWS_PLAIN_VENV"], "Scripts")
        return {"python": [str(scripts / "python.exe")], "zbroker": [str(scripts / "zbroker.exe")]}
    return {"python": [sys.executable], "zbroker": [sys.executable, "-m", "zbroker"]}


def run(line: str) -> str:
    """Runs `PROGRAM …` or `echo TEXT | PROGRAM …`, and returns what it has printed."""
    echo, _, command = line.rpartition(" | ")
    stdin = "".join(f"{word}\n" for word in shlex.split(echo)[1:])  # on Windows with CRLF, as from PowerShell
    program, *arguments = shlex.split(command)
    done = subprocess.run(
        [*programs()[program], *arguments],
        input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=2 * PATIENCE, check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{line}: {done.stdout}"
    return done.stdout


def test_the_first_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_ports(PORTS_A_NODE + 1)

    def read(name: str) -> str:
        text = (ROOT / name).read_text(encoding="utf-8")
        return text.replace(":5550", f":{port}").replace(":5595", f":{port + PORTS_A_NODE}")

    first_steps = read("README.md").partition("## Run the tests")[0]
    blocks = [(kind, text) for exempt, kind, text in BLOCK.findall(first_steps) if not exempt]
    assert [kind for kind, _ in blocks] == ["console", "powershell", "console", "python"]
    in_sh, in_powershell, session, script = (text for _, text in blocks)
    start = re.search(r"zbroker (run \S+)$", in_powershell if WINDOWS else in_sh)[1].split()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", f"localhost:{port}")
    Path("configs").mkdir()
    Path("configs/node1.yaml").write_text(read("configs/node1.yaml"), encoding="utf-8")
    Path("first.py").write_text(script, encoding="utf-8")
    with serving([*programs()["zbroker"], *start], "is serving", tmp_path / "node.log"):
        for step in re.split(r"^\$ ", session, flags=re.MULTILINE)[1:]:
            line, _, expected = step.partition("\n")
            assert run(line) == expected
        printed = run("python first.py")
    assert f"```text\n{printed}```" in first_steps
