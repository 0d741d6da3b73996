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
from support.outboxes import is_saved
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

    run(f"127.0.0.1:{free_ports(1)}", lambda: is_saved(b"battery", Path(command[-1])))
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


def simulate(program=VEHICLE / "minutes.py"):
    return runpy.run_path(str(program))["app"].simulate(partitions=1)


@pytest.mark.slow
def test_an_upload_after_a_holiday_corrects_its_minute_and_raises_its_alarm():
    test = simulate()
    start = test.now
    test.send("vehicles", {"speed": 1, "battery": 20}, key="agv-7")
    test.advance("60d")
    test.send("vehicles", {"speed": 0, "battery": 100}, key="agv-8")
    test.advance("2m")
    for delay, battery in ((1000, 19), (301_000, 18)):
        test.send("vehicles", {"speed": 3, "battery": battery}, key="agv-7", timestamp=start + delay)
    test.advance("1m")
    minute = {"start": start, "end": start + 60_000}
    assert [record.value for record in test.read("vehicle-minutes") if record.key == "agv-7"] == [
        {"readings": 1, "speed": 1, "battery": 20} | minute,
        {"readings": 2, "speed": 2, "battery": 19} | minute,
        {"readings": 1, "speed": 3, "battery": 18, "start": start + 300_000, "end": start + 360_000},
    ]
    assert [(record.key, record.value) for record in test.read("vehicle-alarms")] == [
        ("agv-7", {"alarm": "battery below 20 for 5m", "since": start + 1000, "worst": 18})
    ]


def test_a_reading_without_speed_counts_and_a_malformed_one_stops_nothing():
    test = simulate()
    for reading in ({"battery": 80}, {"speed": "fast"}, {"speed": 30, "battery": 81}):
        test.send("vehicles", reading, key="agv-7")
    test.advance("2m")
    (minute,) = test.read("vehicle-minutes")
    assert (minute.value["readings"], minute.value["speed"], minute.value["battery"]) == (2, 30, 80)
    assert [record.value for record in test.read("vehicles-rejected")] == 2 * [{"speed": "fast"}]  # by each pipeline


def test_a_misspelt_field_is_an_error(tmp_path):
    program = tmp_path / "minutes.py"
    program.write_text((VEHICLE / "minutes.py").read_text().replace('mean("speed")', 'mean("sped")'))
    test = simulate(program)
    test.send("vehicles", {"speed": 30, "battery": 81}, key="agv-7")
    (rejected,) = test.read("vehicles-rejected")
    assert b"no field 'sped'" in dict(rejected.headers)["zbroker.error"]
