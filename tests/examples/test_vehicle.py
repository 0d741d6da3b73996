"""examples/vehicle: the logger as its service starts it, and the app with late uploads."""

import configparser
import json
import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.bridges import count, stored
from support.patience import PATIENCE

from zbroker.cli.root import cli
from zbroker.testing.nodes import free_ports, wait_for

VEHICLE = Path(__file__).parents[2] / "examples" / "vehicle"


def service_command(state):
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(VEHICLE / "vehicle-logger.service", encoding="utf-8")
    (state / unit["Service"]["StateDirectory"]).mkdir()
    places = {"/opt/vehicle/.venv/bin/python": sys.executable, "/opt/vehicle": VEHICLE, "%H": "agv-7", "%S": state}
    words = unit["Service"]["ExecStart"].split()
    for written, meant in places.items():
        words = [str(meant) + word.removeprefix(written) if word.startswith(written) else word for word in words]
    return words


@pytest.mark.slow
def test_the_logger_starts_offline_and_uploads_after_its_next_start(node, tmp_path):
    command = service_command(tmp_path)
    log = tmp_path / "logger.log"

    def run(servers, is_enough):
        with log.open("wb") as output:
            logger = subprocess.Popen(command, env=os.environ | {"ZBROKER_SERVERS": servers}, stderr=output)
        try:
            wait_for(is_enough, PATIENCE, "the logger")
        finally:
            logger.send_signal(signal.SIGTERM)
            status = logger.wait(PATIENCE)
        assert status == 0, log.read_text()

    run(f"127.0.0.1:{free_ports(1)}", lambda: "no server answers" in log.read_text())
    (shown,) = json.loads(CliRunner().invoke(cli, ["outbox", command[-1], "--json"]).stdout)
    waiting = shown["waiting"]
    assert f"keeps {waiting} record" in log.read_text()
    node.admin.create_topic("vehicles", 4)
    run(node.servers, lambda: count(node.admin, "vehicles") > waiting)
    records = stored(node.servers, "vehicles")
    assert {record.key for record in records} == {b"agv-7"}
    assert [json.loads(record.value)["number"] for record in records] == [
        *range(waiting),
        *range(len(records) - waiting),
    ]


def test_a_late_upload_corrects_its_minute():
    test = runpy.run_path(str(VEHICLE / "minutes.py"))["app"].simulate(partitions=1)
    start = test.now

    def let_two_days_pass():
        test.advance("2d")
        test.send("vehicles", {"speed": 0, "battery": 100}, key="agv-8")
        test.advance("2m")

    test.send("vehicles", {"speed": 1, "battery": 80}, key="agv-7")
    let_two_days_pass()
    test.send("vehicles", {"speed": 3, "battery": 79}, key="agv-7", timestamp=start + 1000)
    let_two_days_pass()
    test.send("vehicles", {"speed": 9, "battery": 78}, key="agv-7", timestamp=start + 2000)
    test.advance("1m")
    minute = {"start": start, "end": start + 60_000}
    assert [record.value for record in test.read("vehicle-minutes") if record.key == "agv-7"] == [
        {"readings": 1, "speed": 1, "battery": 80} | minute,
        {"readings": 2, "speed": 2, "battery": 79} | minute,
    ]
    assert len(test.read("vehicles-too-late")) == 1
