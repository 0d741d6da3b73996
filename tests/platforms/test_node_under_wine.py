"""A Windows node as Linux sees it: Ctrl-C in its console, its data folder, and the tutorial."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
from pathlib import Path

import pytest
from docs.test_tutorial import Reader, read_tutorial
from support.patience import PATIENCE
from support.wine import Console, windows_python

from zbroker import Admin, Consumer, Producer
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

pytestmark = [pytest.mark.platforms("wine"), pytest.mark.processes, pytest.mark.keyless("a newcomer has no key")]

TOPICS = ["aux.power", "Ovens", "nul"]


def check_and_append(servers: str, rounds: int) -> None:
    """Checks the records of earlier rounds in each topic, and appends one."""
    with Admin(servers) as admin, Producer(servers) as producer:
        admin.create_topics(TOPICS, exist_ok=True)
        for topic in TOPICS:
            values = [b"%s\n\r\n\x1a%d" % (topic.encode(), number) for number in range(rounds + 1)]
            with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
                assert [record.value for record in consumer] == values[:-1]
            producer.send(topic, values[-1]).result(PATIENCE)


def test_a_data_folder_goes_from_linux_to_windows_and_back(tmp_path: Path) -> None:
    with contextlib.closing(NodeProcess(tmp_path)) as linux:
        cluster = {"name": "lab", "nodes": {"node1": linux.servers}}
        linux.config.write_text(json.dumps({"node": "node1", "data": "data", "cluster": cluster}))
        linux.start(PATIENCE)
        check_and_append(linux.servers, 0)
        wait_for(lambda: list(linux.data.glob("spares/[0-9a-f]???????????")), PATIENCE, "Linux's spare files")
        linux.kill()
        with Console("-m", "zbroker", "run", linux.config.name, cwd=tmp_path) as windows:
            wait_for(lambda: "isserving" in windows.shown().replace(" ", ""), PATIENCE, "the node on Windows")
            check_and_append(linux.servers, 1)
            windows.press_ctrl_c()
            assert windows.process.wait(PATIENCE) == 0
            assert "Traceback" not in windows.shown()
        linux.start(PATIENCE)
        check_and_append(linux.servers, 2)
        assert "was not closed in order" not in linux.said()


def test_ctrl_c_stops_each_node_of_dev_once(tmp_path: Path) -> None:
    arguments = ["dev", "--nodes", "3", "--data", "data", "--port", str(free_ports(30)), "--plain", "0"]
    with Console("-m", "zbroker", *arguments, cwd=tmp_path) as dev:
        wait_for(lambda: "all3nodesserve" in dev.shown().replace(" ", ""), PATIENCE, "the nodes")
        assert len(list(tmp_path.glob("data/*/lock"))) == 3
        dev.press_ctrl_c()
        assert dev.process.wait(PATIENCE) == 0
        assert not list(tmp_path.glob("data/*/lock"))


class WindowsReader(Reader):
    """Types the tutorial's commands into bash, where `zbroker`, `python` and `taskkill` are those of Windows."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        python = f"exec '{windows_python()}'"
        programs = {
            "python": python,
            "zbroker": f"{python} -m zbroker",
            "taskkill": f"""{python} -c 'import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))' taskkill""",
        }
        (folder / "bin").mkdir()
        for name, command in programs.items():
            (folder / "bin" / name).write_text(f'#!/bin/sh\n{command} "$@"\n')
            (folder / "bin" / name).chmod(0o755)
        self._environment["PATH"] = os.pathsep.join((str(folder / "bin"), os.environ["PATH"]))
        self._environment["ZBROKER_STATE_DIR"] = "state"
        del self._environment["TMPDIR"]  # with this variable, Debian's Wine 10 aborts at its start

    def type(self, command: str, status: int = 0) -> str:
        return super().type(command, status).replace("data\\tutorial", "data/tutorial")

    def run(self, script: str, status: int = 0) -> str:
        """Runs a command, and returns its output without the lines that only Windows or Wine adds."""
        printed = super().run(script, status)
        if script.startswith("taskkill"):
            return ""
        return re.sub(r"(?m)^.*Failed to get processor information.*\n", "", printed)  # pyarrow's complaint of Wine


@pytest.mark.timeout(900)
def test_the_tutorial_runs_with_the_programs_for_windows(tmp_path: Path) -> None:
    assert shutil.which("curl"), "the tutorial needs curl"
    with contextlib.closing(WindowsReader(tmp_path)) as reader:
        read_tutorial(reader, kill="taskkill /f /pid")
