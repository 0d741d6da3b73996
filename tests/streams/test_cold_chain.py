"""A cold chain on a real node: outboxes, an app without settings, PostgreSQL and `notify`, through a reboot."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from datetime import UTC, datetime
from typing import NamedTuple

import pytest
from streams import cold_chain_model as model
from streams.cold_chain_model import HOUR, MINUTE
from support.bridges import Postgres, query, row_count
from support.command_line import CommandLine
from support.inboxes import Webhook
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.slow]

PROGRAM = """
from zbroker.streams import App, count, greatest, mean, tumbling

app = App("cold")
units = app.stream("freezers").merge(app.stream("vans"))
units.alarm("celsius", above=-15, after="20m").to("alarms")
hours = units.window(tumbling("1h"), timestamp="start")
hours.aggregate(n=count(), mean=mean("celsius"), high=greatest("celsius")).to("hours")
"""
COLUMNS = "_key, start, n, mean, high"


class Reading(NamedTuple):
    time: int
    celsius: int | None


def shift(end, minutes, *warm):
    """Returns a reading a minute until `end`. `warm` has the ranges of minutes that are above the limit."""
    readings = []
    for minute in range(minutes):
        celsius = (-12 if any(minute in period for period in warm) else -20) + minute % 4
        readings.append(Reading(end - (minutes - 1 - minute) * MINUTE, None if minute % 17 == 5 else celsius))
    return readings


def expected_rows(sent):
    return [
        (key, start, row["n"], pytest.approx(row["mean"]), row["high"])
        for key in sorted(sent)
        for start, row in model.windows(sent[key], HOUR).items()
    ]


class Plant:
    """One computer with a node, the app, the bridge and `notify`."""

    def __init__(self, node, deployment, database, webhook):
        self.node, self.deployment, self.database, self.webhook = node, deployment, database, webhook
        self.log = deployment.folder / "services.log"
        self.services = []
        deployment.callback(self.kill_services)

    def start_services(self):
        self.app = self.deployment.start()
        self.services = [
            self.app,
            self._start("bridge", "topic:hours", f"sql:{self.database}", "--table", "hours", "--group", "db"),
            self._start("notify", "--topic", "alarms", "--group", "notify"),
        ]

    def _start(self, *words):
        variables = os.environ | {"ZBROKER_NOTIFY": self.webhook.url, "TZ": "UTC"}
        with self.log.open("ab") as log:
            return subprocess.Popen([sys.executable, "-m", "zbroker", *words], env=variables, stdout=log, stderr=log)

    def kill_services(self):
        for process in self.services:
            process.kill()
            process.wait()

    def is_notify_reading(self):
        admin = self.deployment.admin
        return any(group.name == "notify" for group in admin.groups()) and admin.describe_group("notify").offsets

    @contextlib.contextmanager
    def device(self, topic, key, readings):
        """Saves readings in the device's outbox, and waits for their upload at the end of the block."""
        with Producer(self.node.servers, outbox=self.deployment.folder / f"{key}.db", serializer="json") as producer:
            for reading in readings:
                producer.send(topic, {"celsius": reading.celsius}, key=key, timestamp=reading.time)
            producer.flush()
            yield
            producer.drain(PATIENCE)

    def upload(self, topic, key, readings):
        with self.device(topic, key, readings):
            pass

    def table(self, before):
        if not row_count(self.database, "hours"):
            return []
        return query(self.database, f"select {COLUMNS} from hours where start < {before} order by _key, start")

    def wait_for_rows(self, sent, before):
        expected = [row for row in expected_rows(sent) if row[1] < before]
        with contextlib.suppress(TimeoutError):  # the assertion shows the difference
            wait_for(lambda: self.table(before) == expected, PATIENCE)
        assert self.table(before) == expected

    def notified(self):
        """Returns the key, the kind and the beginning of each alarm that has reached the webhook."""
        text = "\n".join(message.body for message in self.webhook.messages)
        return set(re.findall(r"alarms (\S+): (Alarm|Cleared): .*? (?:at|from) (\S+ \S+) UTC", text))


def sentence_parts(key, alarm):
    since = datetime.fromtimestamp(alarm["since"] // 1000, UTC)
    return key, "Alarm" if "alarm" in alarm else "Cleared", f"{since:%Y-%m-%d %H:%M:%S}"


@pytest.fixture
def plant(node, deployment):
    deployment.create("freezers", "vans", "hours", "alarms")
    deployment.write_program(PROGRAM)
    with Postgres() as postgres, Webhook() as webhook:
        yield Plant(node, deployment, postgres.url, webhook)


def test_late_uploads_and_a_fast_clock_give_plain_pythons_results_through_a_reboot(plant, node, deployment):
    now = int(time.time()) * 1000
    this_hour = now - now % HOUR
    freezer = shift(now, 300, range(30, 40), range(100, 140), range(270, 300))
    late_van = shift(this_hour - 2 * HOUR - 10 * MINUTE, 420, range(20, 50), range(190, 240), range(300, 315))
    fast_van = shift(now + 50 * MINUTE, 180, range(60, 90))
    sent = {"freezer": freezer, "late-van": late_van, "fast-van": fast_van}

    # Both uploads end within an hour and within a warm period, which the app must carry through the reboot.
    plant.start_services()
    wait_for(plant.is_notify_reading, PATIENCE, "notify, which skips the alarms from before its first start")
    plant.upload("vans", "fast-van", fast_van)
    plant.upload("freezers", "freezer", freezer[:110])
    plant.upload("vans", "late-van", late_van[:200])
    plant.wait_for_rows({"freezer": freezer[:110], "late-van": late_van[:200], "fast-van": fast_van}, this_hour)

    node.kill()
    plant.kill_services()
    with plant.device("vans", "late-van", late_van[200:]), plant.device("freezers", "freezer", freezer[110:]):
        node.start()
        plant.start_services()
    plant.wait_for_rows(sent, this_hour)

    # The remaining hours have not ended yet.
    plant.app.terminate()
    assert plant.app.wait(PATIENCE) == 0
    deployment.command("run", "program", "--until-end")
    plant.wait_for_rows(sent, this_hour + 2 * HOUR)
    queried = CommandLine()("query --json", f"select {COLUMNS} from hours order by _key, start")
    assert [tuple(json.loads(line).values()) for line in queried.splitlines()] == expected_rows(sent)
    assert deployment.size("hours") > len(expected_rows(sent)), "no row was corrected"

    alarms = {key: model.alarms(readings) for key, readings in sent.items()}
    assert {key: len(records) for key, records in alarms.items()} == {"freezer": 3, "late-van": 4, "fast-van": 2}
    written = {key: [] for key in sent}
    for record in deployment.read("alarms"):
        written[record.key.decode()].append((record.timestamp, model.without_text(record.value)))
    assert written == alarms
    sentences = {sentence_parts(key, alarm) for key in alarms for _, alarm in alarms[key]}
    wait_for(lambda: plant.notified() >= sentences, PATIENCE, "the alarms to reach the webhook")
    assert plant.notified() == sentences
