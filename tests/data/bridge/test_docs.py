"""The sessions of the guides whose commands run until they are stopped, as written but for ports."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.bridges import Mosquitto, query, row_count, stored
from support.patience import PATIENCE
from support.tools import need

from zbroker.testing.nodes import free_ports, wait_for

ROOT = Path(__file__).parents[3]


def session(page, word):
    """The commands of the page's block that has the word, and what the last one prints."""
    (block,) = [
        one for one in re.findall(r"```console\n(.*?)```", (ROOT / page).read_text("utf-8"), re.S) if word in one
    ]
    block = block.replace("\\\n", "")
    return re.findall(r"(?m)^\$ (.*)$", block), block.rpartition("$ ")[2].partition("\n")[2]


def grafana_query():
    """The guide's query, with its macros expanded as Grafana's data source for PostgreSQL expands them."""
    (text,) = re.findall(r"```sql\n(.*?)```", (ROOT / "docs/guides/sql.md").read_text("utf-8"), re.S)
    text = re.sub(r"\$__timeGroupAlias\((\w+), \$__interval\)", r'floor(extract(epoch from \1)/1)*1 AS "time"', text)
    return re.sub(r"\$__timeFilter\((\w+)\)", r"\1 BETWEEN '2000-01-01T00:00:00Z' AND '2200-01-01T00:00:00Z'", text)


class Reader:
    """Types commands in a folder with the examples. It waits for a bridge in the background to be ready."""

    def __init__(self, folder, servers, changes, **environment):
        self._folder, self._changes, self._started = folder, changes, []
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment = os.environ | {"PATH": path, "ZBROKER_SERVERS": servers, "ZBROKER_STATE_DIR": str(folder)}
        self._environment |= environment
        (folder / "examples/bridges").mkdir(parents=True)
        for example in ROOT.glob("examples/bridges/*.py"):
            (folder / example.relative_to(ROOT)).write_text(self._changed(example.read_text("utf-8")))

    def _changed(self, text):
        return re.sub("|".join(self._changes), lambda found: str(self._changes[found[0]]), text)

    def type(self, command):
        """Returns the file with the command's output."""
        log = self._folder / f"{len(self._started)}.log"
        with log.open("wb") as out:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {self._changed(command).removesuffix('&')}"],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        self._started.append(process)
        if not command.endswith("&"):
            assert process.wait(PATIENCE) == 0, log.read_text()
        elif command.startswith("zbroker bridge"):
            wait_for(lambda: "bridge ready" in log.read_text() or process.poll() is not None, PATIENCE)
            assert process.poll() is None, log.read_text()
        return log

    def kill(self, log):
        """Kills the command for which `type` has returned a file."""
        process = self._started[int(log.stem)]
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def close(self):
        for process in self._started:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.mark.smoke
def test_an_unchanged_publisher_is_replayed_to_an_unchanged_subscriber(servers, tmp_path):
    commands, _ = session("docs/guides/bridges.md", "display.py")
    assert (ROOT / "examples/bridges/thermometer.py").read_text() in (ROOT / "docs/guides/bridges.md").read_text(
        "utf-8"
    )
    with contextlib.closing(Reader(tmp_path, servers, {"5556": free_ports(1), "5557": free_ports(1)})) as reader:
        *_, display = [reader.type(command) for command in commands[:-1]]
        reader.type(f"{commands[-1]} &")
        wait_for(lambda: display.read_text().count("\n") >= 3, PATIENCE)
    assert display.read_text().splitlines()[:3] == [str([one.key, one.value]) for one in stored(servers, "daq")[:3]]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("window", ["1s", pytest.param("1m", marks=pytest.mark.soak)])
@pytest.mark.long
def test_a_sensors_messages_become_averages_in_postgresql(window, node, postgres, tmp_path):
    need("psql")
    need("mosquitto_pub")
    query(postgres.url, "drop table if exists averages")
    with Mosquitto(tmp_path) as broker:
        changes = {"1883": broker.port, "5432/plant": f"{postgres.port}/postgres", '"1m"': f'"{window}"'}
        with contextlib.closing(Reader(tmp_path, node.servers, changes, PGPASSWORD="s3cret")) as reader:
            *setup, reading = session("docs/guides/sql.md", "mosquitto_pub")[0]
            for command in (*setup, re.sub("-m .*", "-m online", reading), reading):
                reader.type(command)
            wait_for(lambda: row_count(postgres.url, "averages"), PATIENCE)
            (command,), expected = session("docs/guides/sql.md", "psql")
            assert reader.type(command).read_text() == expected
    ((start,),) = query(postgres.url, "select start from averages")
    assert query(postgres.url, grafana_query()) == [(start // 1000, "plant/oven", 180.5)]
