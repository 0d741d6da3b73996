"""examples/camera, with the commands of its guide. Only ports, times and the frames' size differ."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from datetime import datetime
from pathlib import Path

import pytest
from docs.pages import DOCS, examples
from support.bridges import stored
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.testing.nodes import free_ports, wait_for

CAMERA = Path(__file__).parents[2] / "examples" / "camera"
GUIDE = (DOCS / "guides/camera.md").read_text(encoding="utf-8")
START, UNTIL = "2026-03-03T14:00", "2026-03-03T14:05"

with_real_nodes = pytest.mark.keyless("`zbroker dev` runs without keys")


class Lab:
    """A copy of the example, with free ports."""

    def __init__(self, folder, stack):
        self.folder = shutil.copytree(CAMERA, folder)
        self.port = free_ports(30)
        self.servers = ",".join(f"127.0.0.1:{self.port + step}" for step in (0, 10, 20))
        self._stack = stack
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "ZBROKER_SERVERS": self.servers,
            "MPLBACKEND": "agg",
        }
        for file in [*folder.glob("*.py"), *folder.glob("*.yaml")]:
            file.write_text(self._with_ports(file.read_text()))
        self.nodes = self.start(
            shown("zbroker dev --nodes 3 --services cluster.yaml"), f"--port {self.port} --data data"
        )
        wait_for(lambda: self.nodes().count("bridge ready") == 3, PATIENCE, "the services")
        self.admin = stack.enter_context(Admin(self.servers))

    def _with_ports(self, text):
        return re.sub(r"(?<=127\.0\.0\.1:)55\d\d", lambda port: str(self.port + int(port[0]) - 5550), text)

    def run(self, *words, seconds=PATIENCE):
        """Runs a command, and returns its output."""
        command = " ".join(words).split()
        here = {"cwd": self.folder, "env": self._environment}
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, **here)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, *words):
        """Starts a command, and returns a function that returns its output so far."""
        command = self._with_ports(" ".join(words)).split()
        log = self.folder / f"{Path(command[1]).stem}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=self.folder, env=self._environment)
        self._stack.callback(process.wait, PATIENCE)
        self._stack.callback(process.terminate)

        def printed():
            assert process.poll() in (None, 0), log.read_text()
            return log.read_text()

        return printed

    @property
    def partition(self):
        return self.admin.describe_topic("camera").partitions[0]

    @property
    def end(self):
        return self.admin.offsets("camera")[0]

    def record(self, frames, options):
        """Records a run, and returns its checksum, its start and its end."""
        before, start = self.end, now()
        printed = self.run(shown("python camera.py"), f"--frames {frames}", options)
        wait_for(lambda: self.end == before + frames, PATIENCE, "the frames")
        return printed.split()[-1], start, now()

    def load(self, start, until):
        return self.run(shown(f"python load.py {START} {UNTIL}").replace(START, start).replace(UNTIL, until))

    def replay(self, frames, start, until, seconds=PATIENCE):
        """Replays a run into the analysis, and returns the analysis's lines."""
        file = self.folder / "replay.yaml"
        file.write_text(file.read_text().replace(START, start).replace(UNTIL, until))
        analysis = self.start(shown("python analysis.py tcp://127.0.0.1:5566 tcp://127.0.0.1:5567"))
        self.run(shown("zbroker bridge --config replay.yaml"), seconds=seconds)
        wait_for(lambda: analysis().count("\n") >= frames, PATIENCE, "the analysis")
        return analysis().splitlines()

    def means(self):
        """Returns the workers' results by the frame's number."""
        results = [json.loads(record.value) for record in stored(self.servers, "brightness")]
        return {result["number"]: result["mean"] for result in results}


def shown(command):
    assert re.search(rf"(?m)^\$ {re.escape(command)}( &)?$", GUIDE), command
    return command


def now():
    """Returns the start of the next millisecond, once it has begun. It lies after all timestamps so far."""
    moment = (int(time.time() * 1000) + 1) / 1000
    wait_for(lambda: time.time() > moment, PATIENCE)
    return datetime.fromtimestamp(moment).astimezone().isoformat()


@pytest.fixture
def lab(tmp_path):
    pytest.importorskip("numpy")
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path / "camera/data", ignore_errors=True)
        yield Lab(tmp_path / "camera", stack)


def test_the_guide_quotes_the_example():
    files = [file.read_text(encoding="utf-8") for file in CAMERA.iterdir() if file.is_file()]
    quotes = [example.text for example in examples(GUIDE) if example.kind in ("py", "yaml")]
    assert quotes
    for quote in quotes:
        assert any(textwrap.indent(quote, " " * depth) in file for file in files for depth in (0, 2, 8)), quote


@with_real_nodes
@pytest.mark.processes
@pytest.mark.long
def test_a_run_is_recorded_watched_measured_loaded_replayed_and_finally_deleted(lab):
    numpy = pytest.importorskip("numpy")
    pytest.importorskip("matplotlib")
    viewer = lab.start(shown("python viewer.py"))
    wait_for(lambda: lab.admin.describe_queue("measure").workers == 3, PATIENCE, "three workers")
    lab.record(2, "--side 8")
    checksum, start, until = lab.record(20, "--side 64 --rate 20")

    # The earlier run has the numbers 0 and 1 too.
    frames = [dict(record.headers)["zmq.frame"] for record in stored(lab.servers, "camera")[2:]]
    means = {number: numpy.frombuffer(pixels, "uint16").mean() for number, pixels in enumerate(frames) if number > 1}
    wait_for(lambda: means.items() <= lab.means().items(), PATIENCE, "the workers' results")
    assert "mean" in lab.run(shown("zbroker consume brightness --from earliest --max 1"))

    # A live viewer gets only frames that are sent after it has connected.
    wait_for(lambda: lab.record(1, "--side 8") and "frame 0" in viewer(), PATIENCE, "the viewer")

    assert lab.load(start, until) == f"(20, 64, 64) uint16, checksum {checksum}\n"
    lines = lab.replay(20, start, until)
    assert len(lines) == 20
    assert re.fullmatch(rf"frame 19 at -[\d.]+ C, checksum {checksum}", lines[-1])

    lab.admin.alter_topic("camera", retention_size="1MiB")
    lab.record(16, "--side 512 --rate 20")
    wait_for(lambda: lab.admin.offsets("camera", "earliest")[0] >= lab.end - 8, PATIENCE, "retention")


@with_real_nodes
@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_2_gb_are_recorded_through_the_kill_of_their_leader_and_replayed(lab):
    lab.run("zbroker cluster drain node1")  # the recorder runs there, and would end with its node
    leader = lab.partition.leader
    assert leader != "node1"
    start = now()
    camera = lab.start(shown("python camera.py"), "--frames 400")
    wait_for(lambda: lab.end >= 150, PATIENCE, "the first frames")
    os.kill(int(re.search(rf"{leader} is process (\d+)", lab.nodes())[1]), signal.SIGKILL)
    checksum = wait_for(camera, 40 + PATIENCE, "the camera").split()[-1]
    wait_for(lambda: lab.end == 400, PATIENCE, "all frames")
    until = now()
    assert lab.partition.leader != leader
    assert lab.load(start, until) == f"(400, 1600, 1600) uint16, checksum {checksum}\n"
    lines = lab.replay(400, start, until, 40 + PATIENCE)
    assert len(lines) == 400
    assert re.fullmatch(rf"frame 399 at -[\d.]+ C, checksum {checksum}", lines[-1])
    wait_for(lambda: len(lab.means()) == 400, PATIENCE, "the workers' results")
