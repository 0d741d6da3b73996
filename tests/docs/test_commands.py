"""The README's first steps and the examples' README run as written, on a free port. test_readme.py has the rest.

A block marked ```console is a session: lines that begin with `$ ` are typed, the others are what they print. A block
marked ```python is run as a script. `<!-- not run: reason -->` before a block exempts it, for a reason that is read
by people.

What else this machine is doing must not matter: the node's data lies in memory where there is room, and no command has
less than minutes. A failure says what was printed in its first line, which is the one that pytest's summary repeats.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from support import tree
from support.patience import PATIENCE

from zbroker.testing.nodes import free_ports, wait_for

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "examples/README.md"]
BLOCK = re.compile(r"(<!--[^>]*-->\n+)?```(console|python)\n(.*?)```", re.DOTALL)
DOCUMENTED = "5550"
"""The port that the pages name."""
MEMORY = Path("/dev/shm")
MEMORY_MIN = 32 << 20
PRINTED_MAX = 250
"""Characters of output in a failure's first line, of which the last are kept."""

# pytest's own limit counts the installation too.
pytestmark = [pytest.mark.processes, pytest.mark.keyless("a reader has no key"), pytest.mark.timeout(1200)]


class Block(NamedTuple):
    """One block of a page."""

    page: Path
    line: int
    kind: str
    text: str
    exempt: bool


def blocks() -> list[Block]:
    found = []
    for page in PAGES:
        text = page.read_text(encoding="utf-8").partition("## Run the tests")[0]
        for match in BLOCK.finditer(text):
            line = text.count("\n", 0, match.start(2)) + 1
            exempt = "not run:" in (match[1] or "")
            found.append(Block(page, line, match[2], match[3], exempt))
    return found


def install_command() -> str:
    """The README's first block, whose only line installs and runs a node."""
    [(command, _)] = sessions(blocks()[0].text)
    return command


def one_line(text: str) -> str:
    """The end of what was printed, its lines side by side."""
    line = " | ".join(text.strip().splitlines()) or "nothing"
    return line if len(line) <= PRINTED_MAX else f"…{line[-PRINTED_MAX:]}"


class Clone(NamedTuple):
    """A reader's copy of the project."""

    folder: Path
    port: int
    programs: Path
    """Where its `python` and `zbroker` are."""


def copy_tracked(folder: Path, port: int) -> None:
    """The files as a clone would have them, with the port in the README's configuration replaced."""
    for name in tree.files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, folder / name)
    config = folder / "configs/node1.yaml"
    config.write_text(config.read_text(encoding="utf-8").replace(DOCUMENTED, str(port)), encoding="utf-8")


@contextlib.contextmanager
def data_in_memory(clone: Path) -> Iterator[None]:
    """Has the node's data folder in memory, where there is some.

    Commands wait ten seconds for an answer, and on a disk that other tests keep busy one fsync may take longer.
    """
    try:
        roomy = shutil.disk_usage(MEMORY).free >= MEMORY_MIN and os.access(MEMORY, os.W_OK)
    except OSError:
        roomy = False
    if not roomy:
        yield
        return
    with tempfile.TemporaryDirectory(dir=MEMORY) as memory:
        (clone / "data").symlink_to(memory)
        yield


@pytest.fixture(params=["installed", pytest.param("fresh", marks=pytest.mark.tools)])
def clone(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Clone]:
    """A clean copy of the tracked files, with a node running as the README says.

    `fresh` runs the README's whole first command, which downloads packages. `installed` runs its last part, with the
    zbroker that is under test.
    """
    # Beside the scripts, a folder named zbroker would hide an editable installation.
    folder, command = tmp_path / "clone", install_command()
    programs = folder / ".venv/bin"
    if request.param == "installed":
        programs, command = Path(sys.executable).parent, command.rpartition("&& .venv/bin/")[2]
    clone = Clone(folder, free_ports(), programs)
    copy_tracked(folder, clone.port)
    with data_in_memory(folder), serving_node(clone, command, tmp_path / "node.log"):
        yield clone


@contextlib.contextmanager
def serving_node(clone: Clone, command: str, log: Path) -> Iterator[None]:
    """The README's first command, as long as the pages are run."""
    with log.open("wb") as out:
        process = subprocess.Popen(
            ["bash", "-c", command],
            cwd=clone.folder, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
            env=reader_environment(clone),
        )  # fmt: skip

    def logged(text: str) -> bool:
        printed = log.read_text(errors="replace")
        if text in printed:
            return True
        assert process.poll() is None, f"the first command ended: {one_line(printed)}"
        return False

    def stopped() -> bool:
        return "stopped: everything is on disk" in log.read_text(errors="replace")

    try:
        wait_for(lambda: logged("is serving"), 5 * PATIENCE, "the first command to serve")
        yield
        os.killpg(process.pid, signal.SIGTERM)
        # The shell may go before its node has: what counts is what the node says.
        wait_for(stopped, 60, "the node to stop in order")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def reader_environment(clone: Clone) -> dict[str, str]:
    """A reader's environment: no settings of zbroker or Python but the node's address, and the clone's programs."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("ZBROKER_", "PYTHON", "VIRTUAL_ENV", "COV_"))
    }
    patient = {"PIP_RETRIES": "10", "PIP_DEFAULT_TIMEOUT": "60"}  # for the package index
    path = os.pathsep.join((str(clone.programs), str(Path(sys.executable).parent), os.environ["PATH"]))
    return {**patient, **kept, "PATH": path, "LC_ALL": "C.UTF-8", "ZBROKER_SERVERS": f"localhost:{clone.port}"}


def run(place: str, command: str, clone: Clone) -> str:
    """What a command prints, to standard output and to standard error, as its reader sees it; it must end well."""
    try:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=clone.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
            stdin=subprocess.DEVNULL, timeout=3 * PATIENCE, env=reader_environment(clone),
        )  # fmt: skip
    except subprocess.TimeoutExpired as late:
        printed = (late.stdout or b"").decode(errors="replace")
        pytest.fail(f"{place}: $ {command}: did not end, printed: {one_line(printed)}")
    if done.returncode != 0:
        pytest.fail(f"{place}: $ {command}: ended with {done.returncode}, printed: {one_line(done.stdout)}")
    return done.stdout


def sessions(text: str) -> list[tuple[str, str]]:
    """Commands of a console block, each with the output that follows it."""
    parts = re.split(r"^\$ ", text, flags=re.MULTILINE)
    assert not parts[0].strip(), "a console block begins with a command"
    return [(part.partition("\n")[0], part.partition("\n")[2]) for part in parts[1:]]


# In one test, in the order of the pages: a session may build on the one before it, as for a reader.
@pytest.mark.real_starts
@pytest.mark.long_cases("fresh")
def test_the_first_steps_and_the_examples_run_as_written(clone: Clone) -> None:
    ran = 0
    for block in blocks()[1:]:
        if block.exempt:
            continue
        place = f"{block.page.name}:{block.line}"
        text = block.text.replace(f":{DOCUMENTED}", f":{clone.port}")
        if block.kind == "python":
            script = clone.folder.parent / "block.py"
            script.write_text(text, encoding="utf-8")
            run(place, f"python {script}", clone)
        else:
            for command, expected in sessions(text):
                printed = run(place, command, clone)
                if printed != expected:
                    pytest.fail(f"{place}: $ {command}: expected: {one_line(expected)}, printed: {one_line(printed)}")
        ran += 1
    assert ran >= 2
    check_console(clone)


def check_console(clone: Clone) -> None:
    """The first command has installed all that the console needs."""
    port = free_ports(1)
    command = [clone.programs / "zbroker", "console", "--no-browser", "--listen", f"127.0.0.1:{port}"]
    with subprocess.Popen(command, env=reader_environment(clone), stdout=subprocess.PIPE, text=True) as console:
        try:
            assert console.stdout.readline().startswith(f"http://127.0.0.1:{port}/#token=")
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
                connection.request("GET", "/static/mesh.js")
                assert (
                    connection.getresponse().read() == (ROOT / "zbroker/operations/console/static/mesh.js").read_bytes()
                )
        finally:
            console.kill()
