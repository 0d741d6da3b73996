"""Ctrl-C in a console of Windows, where it goes to every process that does not ignore it."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.patience import PATIENCE
from support.wine import Console

from zbroker import Producer
from zbroker.testing.nodes import NodeProcess, wait_for

pytestmark = [pytest.mark.platforms("wine"), pytest.mark.keyless("it is about the system")]

WITH_COMMAND = "import sys; sys.argv += ['--', sys.executable, 'bake.py']; from zbroker.cli import main; main()"
BAKE = """
import pathlib, time

def wait_for_the_test():
    while not pathlib.Path("go on").exists():
        time.sleep(0.05)

try:
    pathlib.Path("began").touch()
    wait_for_the_test()
except KeyboardInterrupt:
    pathlib.Path("interrupted").touch()
    wait_for_the_test()
    raise SystemExit(7)
"""


def start(node: NodeProcess, folder: Path, line: str) -> Console:
    (folder / "bake.py").write_text(BAKE)
    arguments = [*line.split(), "--servers", node.servers, "--timeout", str(PATIENCE)]
    return Console("-c", WITH_COMMAND, *arguments, cwd=folder)


def test_the_command_of_a_lock_gets_ctrl_c_and_may_clean_up(node: NodeProcess, tmp_path: Path) -> None:
    node.admin.create_topic("config", partitions=1, cleanup="compact")
    with start(node, tmp_path, "table lock config oven --ttl 5m") as console:
        wait_for((tmp_path / "began").exists, PATIENCE, "the command")
        console.press_ctrl_c()
        wait_for((tmp_path / "interrupted").exists, PATIENCE, "the command to clean up")
        (tmp_path / "go on").touch()
        assert console.process.wait(PATIENCE) == 7


def test_a_worker_finishes_its_running_job(node: NodeProcess, tmp_path: Path) -> None:
    node.admin.create_topic("jobs")
    with Producer(node.servers) as producer:
        producer.send("jobs", b"one").result(PATIENCE)
    with start(node, tmp_path, "work jobs --queue lab --set attempts=1") as console:
        wait_for((tmp_path / "began").exists, PATIENCE, "the job")
        console.press_ctrl_c()
        wait_for(lambda: "waiting for the running" in console.shown(), PATIENCE, "the worker to stop")
        (tmp_path / "go on").touch()
        assert console.process.wait(PATIENCE) == 130
    queue = node.admin.describe_queue("lab")
    assert ((tmp_path / "interrupted").exists(), queue.dead, queue.waiting) == (False, 0, 0)
