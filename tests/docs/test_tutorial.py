"""The tutorial's commands run in order as a reader types them, but for ports and a process number.

The lines after a command are its output, in which `…` stands for any text. A comment before a block may say that its
`numbers vary`, or that it `exits with 1`. The page on the plant is checked as far as that needs no machines.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml
from support import forks
from support.patience import PATIENCE
from support.tools import need

from zbroker.testing.nodes import free_ports, wait_for

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8")
PLANT = (ROOT / "docs/guides/plant.md").read_text(encoding="utf-8")
READY = {
    "zbroker dev --data data/tutorial --nodes": "all 3 nodes serve",
    "zbroker dev --mqtt": "MQTT server accepts clients",
    "zbroker dev": "is serving",
    "zbroker run": "is serving",
    "zbroker app run": "starting app",
    "zbroker view run": "up to date",
    "zbroker web": "http://",
    "zbroker console": "#token=",
    "zbroker kafka": "is ready",
    "zbroker sql": "serving SQL",
    "celery": "[queues]",
    "uvicorn": "Uvicorn running",
    "": "",
}
"""What a reader waits for after a command that keeps running, by the command's first words."""
OTHER_PORTS = (1883, 5532, 5540, 5595, 8000, 9092)
"""The ports on the pages besides 5550 to 5580."""
LISTENS = {"zbroker web": 5580, "zbroker console": 5540, "zbroker kafka": 9092, "zbroker sql": 5532}


class Step(NamedTuple):
    command: str
    output: str
    comment: str


def steps(page: str = TUTORIAL) -> Iterator[Step]:
    for comment, block in re.findall(r"(<!--[^>]*-->\n)?```console\n(.*?)```", page, re.DOTALL):
        for part in re.split(r"(?m)^\$ ", block)[1:]:
            command, _, output = part.partition("\n")
            yield Step(command, output, comment)


def matches(shown: str, printed: str, *, numbers_vary: bool = False) -> bool:
    """Returns whether a command's output is what the page shows."""
    printed = re.sub(r"(?m)^zbroker: warning: .*(; trying on| again, after \S+)\n", "", printed)  # a busy machine
    if numbers_vary:
        shown = re.sub(r" *\d[\d.]*", "0", shown)
        printed = re.sub(r" *\d[\d.]*", "0", printed)
    parts = re.split(r"…\n?", shown)
    return re.fullmatch(".*".join(map(re.escape, parts)), printed, re.DOTALL) is not None


class Reader:
    """Types commands in a folder that has the examples."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._port = free_ports(31 + len(OTHER_PORTS))
        documented = (*range(5550, 5581), *OTHER_PORTS)
        self._ports = {str(port): str(self._port + number) for number, port in enumerate(documented)}
        self._running: list[subprocess.Popen[bytes]] = []
        self._dev: subprocess.Popen[bytes] | None = None
        self._dev_output = ""
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("ZBROKER_")}
        self._environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment["ZBROKER_SERVERS"] = f"localhost:{self._port}"
        self._environment["ZBROKER_STATE_DIR"] = str(folder / "state")
        self._environment["no_proxy"] = "*"
        self._environment["TMPDIR"] = str(folder)  # a killed `zbroker dev` leaves its data there
        self._environment["TZ"] = "UTC"
        for name in ("examples", "configs"):
            shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("node_modules", "target"))

    def with_ports(self, text: str) -> str:
        place = r"(localhost:|127\.0\.0\.1:|--(?:port|mqtt|kafka|plain) | -p )(\d{4})\b"
        return re.sub(place, lambda found: found[1] + self._ports.get(found[2], found[2]), text)

    def type(self, command: str, status: int = 0) -> str:
        """Runs a command, and returns what it has printed when it ends or is ready."""
        command = self.with_ports(command)
        if command.startswith("export "):
            name, _, value = command.removeprefix("export ").partition("=")
            self._environment[name] = value
            return ""
        if command.startswith("zbroker dev"):
            return self._restart_dev(f"{command.removesuffix('&')} --port {self._port}")
        for words, port in LISTENS.items():
            if command.startswith(words) and command.endswith("&") and "--listen" not in command:
                return self._start(f"{command.removesuffix('&')} --listen 127.0.0.1:{self._ports[str(port)]}")
        if command.endswith("&"):
            return self._start(command.removesuffix("&"))
        if re.match(r"kill -9 \d", command):
            command = re.search(r"node1 is process \d+; kill it with `(.*?)`", self._dev_output)[1]
        if job := re.fullmatch(r"kill (-9 )?%(\d)", command):
            jobs = [each for each in self._running if not each.args[-1].startswith("exec zbroker dev")]
            process = jobs[int(job[2]) - 1]
            process.send_signal(signal.SIGKILL if job[1] else signal.SIGTERM)
            process.wait(PATIENCE)
            return ""
        return self.run(command, status)

    def run(self, script: str, status: int = 0) -> str:
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", script],
            cwd=self._folder,
            env=forks.with_launcher(self._environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        assert done.returncode == status, f"$ {script}\n{done.stdout}"
        return done.stdout

    def _restart_dev(self, command: str) -> str:
        if self._dev is not None:
            self._dev.send_signal(signal.SIGINT)
            assert self._dev.wait(PATIENCE) == 0
        self._dev_output = self._start(command)
        self._dev = self._running[-1]
        return self._dev_output

    def _start(self, command: str) -> str:
        log = self._folder / f"{len(self._running)}.log"
        # Other jobs are killed with SIGKILL, which the launcher cannot pass on at once.
        is_dev = command.startswith("zbroker dev")
        with log.open("wb") as output:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self._folder,
                env=forks.with_launcher(self._environment) if is_dev else self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._running.append(process)
        ready = next(text for words, text in READY.items() if command.startswith(words))
        wait_for(lambda: ready in log.read_text() or process.poll() is not None, PATIENCE, command)
        assert process.poll() is None, log.read_text()
        return log.read_text()

    def close(self) -> None:
        for process in self._running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def read_tutorial(reader: Reader, kill: str = "kill -9") -> None:
    """Types all commands, and checks their output. `kill` is the command that `zbroker dev` is to suggest."""
    for step in steps():
        status = 1 if "exits with 1" in step.comment else 0
        printed = reader.type(step.command, status)
        shown = reader.with_ports(step.output).replace("kill -9", kill)
        assert matches(shown, printed, numbers_vary="numbers vary" in step.comment), f"$ {step.command}\n{printed}"
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with browser.open(reader.with_ports("http://localhost:5580"), timeout=PATIENCE) as page:
        assert b"<title>Ovens</title>" in page.read()
    with browser.open(reader.with_ports("http://localhost:5580/events?topic=ovens"), timeout=PATIENCE) as events:
        assert any(b'"oven-1"' in line for line in events)


@pytest.mark.processes
@pytest.mark.tools
@pytest.mark.keyless("a reader has no key")
@pytest.mark.timeout(600)
def test_the_tutorial_runs_to_its_end(tmp_path: Path) -> None:
    need("curl")
    with contextlib.closing(Reader(tmp_path)) as reader:
        read_tutorial(reader)


@pytest.mark.parametrize("name", ["sensor.py", "average.py"])
def test_the_tutorial_shows_its_programs_as_they_are(name: str) -> None:
    program = (ROOT / "examples/tutorial" / name).read_text(encoding="utf-8")
    without_docstring = program.partition("\n\n")[2]
    assert f"```py\n{without_docstring}```" in TUTORIAL


def test_other_output_than_the_page_shows_is_noticed() -> None:
    assert matches("…\nnodes 3 of 3 up\n…\n", "cluster dev\nnodes 3 of 3 up\n")
    assert not matches("…\nnodes 3 of 3 up\n…\n", "cluster dev\nnodes 2 of 3 up\n")
    assert matches("mean 1.5\n", "mean 22\n", numbers_vary=True)
    assert not matches("mean 1.5\n", "mean null\n", numbers_vary=True)
    assert not matches("", "a warning\n")


def plant_block(text: str) -> str:
    (block,) = [block for block in re.findall(r"```\w+\n(.*?)```", PLANT, re.DOTALL) if text in block]
    return block


def test_the_plant_has_the_services_of_the_example() -> None:
    example = yaml.safe_load((ROOT / "examples/plant/cluster.yaml").read_text(encoding="utf-8"))
    shown = yaml.safe_load(plant_block("services:"))
    assert ["simulator", *shown["services"]] == list(example["services"])
    assert shown["mqtt_routes"] == example["mqtt_routes"]


@pytest.mark.processes
@pytest.mark.keyless("`zbroker dev` makes its own key")
@pytest.mark.timeout(600)
def test_the_plants_files_pass_the_check(tmp_path: Path) -> None:
    """A node on this machine stands in for the three machines, which `config check` does not contact."""
    with contextlib.closing(Reader(tmp_path)) as reader:
        reader.run(plant_block("cluster init"))
        reader.type("zbroker dev --data data --keys")
        reader.type(f"export ZBROKER_KEY={tmp_path}/data/cluster.key")
        reader.run("zbroker apply plant/resources.yaml && mv plant/keys/* plant/shared/keys/")
        with (tmp_path / "plant/shared/cluster.yaml").open("a", encoding="utf-8") as file:
            file.write(plant_block("services:"))
        reader.run("cp -r plant/shared/. plant/office/ && zbroker config check plant/office/node.yaml")
