"""docs/guides/telegraf-influxdb.md from its first command to the reboot, and examples/solar on a laptop.

A node on loopback stands in for the server; tests/operations/deploy has ssh and systemd. A script stands in for
`influx`. The delays of views and alarms are shorter. The expected energy is what the simulated inverters have made, so
it owes nothing to the page's rule for counters.
"""

from __future__ import annotations

import contextlib
import csv
import json
import re
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from typing import NamedTuple
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import psycopg
import pytest
import yaml
from docs.pages import DOCS, examples
from docs.test_tutorial import ROOT, Reader
from gateways.sql.test_grafana import expand
from support.inboxes import Webhook
from support.patience import PATIENCE
from support.tools import need

from zbroker import Admin, Producer, query
from zbroker.client.admin.batch_client import BatchClient
from zbroker.node import config
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents
from zbroker.operations.deploy.outline import read_outline
from zbroker.operations.deploy.provision import Provision
from zbroker.testing.nodes import running_node, wait_for

PAGE = (DOCS / "guides/telegraf-influxdb.md").read_text(encoding="utf-8")
BLOCKS = [example.text for example in examples(PAGE) if example.option("run by")]
INIT, CLUSTER, RESOURCES, VIEWS, DEPLOY, LOAD, IS_RESET, DAYS, MONTHS, FILLED = BLOCKS[:10]
ALARMS, SET_POINT, FIX, ERASE, REBOOT = BLOCKS[10:]
EXAMPLE = ROOT / "examples/solar"
URL, NAS = "ntfys://ntfy.example.org/solar", "/mnt/nas/solar"

BERLIN = ZoneInfo("Europe/Berlin")
ROOF01, ROOF02, ROOF17 = (f"solar/roof{number}/state" for number in ("01", "02", "17"))
BEGIN = datetime(2024, 10, 1, tzinfo=UTC)
WRONG_WEEK = (datetime(2025, 6, 2, tzinfo=BERLIN), datetime(2025, 6, 9, tzinfo=BERLIN))
SILENCE = (datetime(2025, 1, 20, tzinfo=UTC), datetime(2025, 3, 5, tzinfo=UTC))
RESETS = {
    datetime(2024, 10, 27, 1, tzinfo=UTC),  # in the hour that is repeated
    datetime(2025, 4, 30, 22, tzinfo=UTC),  # at a month's first midnight
    datetime(2025, 8, 5, 6, tzinfo=UTC),
    datetime(2025, 8, 5, 15, tzinfo=UTC),
}
WILD = {
    SILENCE[1]: 0.1,  # the first reading after the silence
    datetime(2025, 7, 1, 10, tzinfo=UTC): 0,
    datetime(2025, 7, 3, 10, tzinfo=UTC): 4294967.295,
    datetime(2025, 7, 4, 22, tzinfo=UTC): 0.1,  # a day's first reading
}
DIP = datetime(2025, 7, 2, 10, tzinfo=UTC)
REPLACED = {datetime(2025, 9, day, 10, tzinfo=UTC): kwh for day, kwh in {1: 1250, 2: 7200, 3: 7100}.items()}
"""Where the counters of roof17's next inverters begin."""


class Reading(NamedTuple):
    key: str
    time: datetime
    kw: float
    kwh: float
    made: float | None
    """The energy since the inverter's previous true reading."""


def history():
    """Yields 13 months of hourly readings. The inverters also work at night, so that each hour's day matters."""
    for number, key in enumerate((ROOF01, ROOF02, ROOF17)):
        counter, made = 5000.0, 0.0
        for hour in range(396 * 24):
            time = BEGIN + timedelta(hours=hour)
            kw = 1 + (hour * 7 + number) % 11 / 4
            counter = kw if key == ROOF02 and time in RESETS else counter + kw
            made += kw
            if key == ROOF17 and time in REPLACED:
                counter, made = REPLACED[time], 0.0
            if key == ROOF01 and SILENCE[0] <= time < SILENCE[1]:
                continue
            if time in WILD or time == DIP:
                yield Reading(key, time, kw, WILD.get(time, counter - 5), None)
                continue
            yield Reading(key, time, kw, counter, made if hour else None)
            made = 0.0


def is_in_wrong_week(reading):
    return reading.key == ROOF01 and WRONG_WEEK[0] <= reading.time < WRONG_WEEK[1]


def export(readings):
    """Returns what `influx -format csv` of InfluxDB 1.6 prints for the page's query."""
    rows = (f"mqtt_consumer,{int(one.time.timestamp()) * 10**9},{one.key},{one.kw},{one.kwh},40\n" for one in readings)
    return "name,time,topic,kw,kwh,celsius\n" + "".join(rows)


def midnight(day):
    return datetime(day.year, day.month, day.day, tzinfo=BERLIN).astimezone(UTC)


def days_of(readings):
    days = Counter()
    for one in readings:
        days[one.time.astimezone(BERLIN).date(), one.key] += one.made or 0
    return dict(days)


class Owner(Reader):
    """Follows the page, with a server on loopback."""

    def __init__(self, folder, webhook):
        super().__init__(folder)
        self.folder, self.webhook = folder, webhook
        self.mqtt_port, self.sql_port = self._ports["1883"], self._ports["5532"]
        self._environment["PATH"] = f"{folder}/bin:{self._environment['PATH']}"
        self._password = ""
        self._boots = 0

    def local(self, services):
        """Returns services that stay on this machine, and do not keep the test waiting."""
        for old, new in {
            URL: self.webhook.url,
            "syslog://": self.webhook.url,
            NAS: f"{self.folder}/nas",
            "zbroker: sql": f"zbroker: sql --listen 127.0.0.1:{self.sql_port}",
            "readings=10m": "readings=3s --after 1s",
        }.items():
            services = services.replace(old, new)
        return services

    def set_up(self):
        self.run(self.with_ports(INIT.replace("192.168.1.11", "127.0.0.1:5550")))
        solar = self.folder / "solar"
        with (solar / "shared/cluster.yaml").open("a", encoding="utf-8") as file:
            file.write(self.local(CLUSTER))
        (solar / "resources.yaml").write_text(RESOURCES)
        (solar / "shared/views.yaml").write_text(VIEWS.replace("every: 1m", "every: 1s"))
        deploy, export_key, password = DEPLOY.splitlines()
        assert deploy == "zbroker cluster deploy solar"
        node = solar / "hall/node.yaml"
        node.write_text(self.with_ports(node.read_text()))
        self.deploy(solar)
        self.type(export_key)
        self._password = self.run(password).strip()

    def deploy(self, solar):
        """Takes the steps of a deployment that need neither ssh nor systemd."""
        contents = Contents()
        folder = Folder(solar, contents)
        provision = Provision(folder, contents, Mock())
        provision.preview(None, ())
        folder.update_copies()
        outline = read_outline("hall", folder.files["hall"], contents)
        assert outline.extras == {"notify", "query"}
        assert all(service.trusted for service in outline.services.values())
        (self.folder / "server").mkdir(0o700)
        for name, file in folder.files["hall"].items():
            (self.folder / "server" / name).touch(0o600)
            (self.folder / "server" / name).write_bytes(contents[file.digest])
        self.run("zbroker config check server/node.yaml")
        self.boot()
        with BatchClient(str(outline.address), PATIENCE, key=solar / "shared/cluster.key") as client:
            provision.apply(client, is_last=True)

    def boot(self):
        self.type("zbroker run server/node.yaml &")
        self._boots += 1

    def reboot(self):
        assert REBOOT == "ssh 192.168.1.11 sudo reboot\n"
        self.type(f"kill %{self._boots}")
        self.boot()

    def device(self, command):
        """Runs one of Mosquitto's clients, as soon as the server takes it."""
        line = f"{command} -h 127.0.0.1 -p {self.mqtt_port} -u inverters -P '{self._password}' -q 1"
        return self.run(f"until {line} 2> /dev/null; do sleep 0.2; done")

    def publish(self, key, kwh, celsius):
        """Publishes a reading, and returns the time of its arrival."""
        self.device(f"mosquitto_pub -t {key} -m '{json.dumps({'kw': 2, 'kwh': kwh, 'celsius': celsius})}'")
        record = json.loads(self.run("zbroker consume readings --last 1 --until-end --json 2> /dev/null"))
        assert record["key"] == key
        return datetime.fromtimestamp(record["timestamp"] / 1000, UTC)

    def connect(self, user, password):
        address = {"host": "127.0.0.1", "port": self.sql_port, "dbname": "solar"}
        return psycopg.connect(**address, user=user, password=password, autocommit=True)

    def panel(self, sql, start=BEGIN - timedelta(days=1), end=datetime(2200, 1, 1, tzinfo=UTC)):
        key = yaml.safe_load((self.folder / "solar/keys/grafana.key").read_text())
        with self.connect(key["user"], key["secret"]) as db:
            return [(time.astimezone(UTC), *rest) for time, *rest in db.execute(expand(sql, start, end))]

    def wait_for_panel(self, sql, condition, *period):
        """Asks again while the port starts, a view has no topic yet, or its rows are behind."""
        last = None

        def is_drawn():
            nonlocal last
            try:
                last = self.panel(sql, *period)
            except psycopg.Error as error:
                last = error
                return False
            return condition(last)

        try:
            wait_for(is_drawn, PATIENCE, "the panel")
        except Exception as error:
            error.add_note(f"the last answer: {last!r:.2000}")
            raise

    def sees_energy(self, readings):
        days = days_of(readings)
        by_time = sorted((midnight(day), key, kwh) for (day, key), kwh in days.items())
        self.wait_for_panel(DAYS, lambda rows: sorted(rows) == by_time)
        months = Counter()
        for (day, _), kwh in days.items():
            months[day.replace(day=1)] += kwh
        compared = [(midnight(one), months[one], months.get(one.replace(year=one.year - 1))) for one in sorted(months)]
        assert months[date(2024, 10, 1)] in [last_year for *_, last_year in compared]
        self.wait_for_panel(MONTHS, lambda rows: rows == compared)

    def told(self, text):
        return sum(message.body.count(text) for message in self.webhook.messages)


@pytest.fixture
def owner(tmp_path):
    with Webhook() as webhook, contextlib.closing(Owner(tmp_path, webhook)) as owner:
        yield owner


def load_history(owner, readings):
    wrong = [one._replace(kwh=one.kwh * 1000) if is_in_wrong_week(one) else one for one in readings]
    (owner.folder / "influx.csv").write_text(export(wrong))
    (owner.folder / "bin").mkdir()
    (owner.folder / "bin/influx").write_text("#!/bin/sh\ncat influx.csv\n")
    (owner.folder / "bin/influx").chmod(0o755)
    owner.run(LOAD)
    owner.wait_for_panel(DAYS, lambda rows: (midnight(date(2025, 6, 4)), ROOF01, 0) in rows)
    [comparison] = re.findall(r"`(select _key, count.*?)`", PAGE)
    loaded = csv.reader(owner.run(f'zbroker query "{comparison}" --csv 2> log').splitlines()[1:])
    counters = {key: [one.kwh for one in wrong if one.key == key] for key in (ROOF01, ROOF02, ROOF17)}
    assert {key: (int(count), float(total)) for key, count, total in loaded} == {
        key: (len(own), pytest.approx(sum(own))) for key, own in counters.items()
    }


def sees_filled_gaps(owner, readings):
    start = SILENCE[0] - timedelta(hours=3, minutes=7)
    quarter = timedelta(minutes=15)
    by_slot = {(one.time - start) // quarter: one.kw for one in readings if one.key == ROOF01}
    filled, zeros, last = [], [], None
    for slot in range(40):
        last = by_slot.get(slot, last)
        filled.append((start + slot * quarter, last))
        zeros.append((start + slot * quarter, by_slot.get(slot, 0)))
    with_zeros = re.sub(r"arg_max.*slot\) as kw", "coalesce(kw, 0)", FILLED)
    owner.wait_for_panel(FILLED, lambda rows: rows == filled, start, start + 40 * quarter)
    owner.wait_for_panel(with_zeros, lambda rows: rows == zeros, start, start + 40 * quarter)


def restored(owner):
    """Runs the nightly backup, and returns the key and the counter of the readings that it brings back."""
    with Admin(owner.with_ports("127.0.0.1:5550"), PATIENCE, key=owner.folder / "solar/shared/cluster.key") as admin:

        def is_idle():
            return admin.describe_service("backup")[0].state == "scheduled"

        def last_success():
            return admin.describe_service("backup")[0].last_success

        wait_for(is_idle, PATIENCE, "the end of a run at midnight")
        before = last_success()
        admin.restart_service("backup")
        wait_for(lambda: last_success() != before, PATIENCE, "the backup")
        admin.stop_service("backup")
    owner.run("zbroker topic delete readings --yes && zbroker restore nas --topic readings")
    rows = csv.DictReader(owner.run("zbroker consume readings --from earliest --until-end --csv 2> log").splitlines())
    return {(row["_key"], float(row["kwh"])) for row in rows}


@pytest.mark.processes
@pytest.mark.tools
@pytest.mark.keyless("the page makes the key")
@pytest.mark.timeout(900)
def test_the_page_runs_from_the_first_command_to_the_reboot(owner):
    def publish(key, celsius):
        kwh = [one.kwh for one in readings if one.key == key][-1] + 2.5
        readings.append(Reading(key, owner.publish(key, kwh, celsius), 2, kwh, 2.5))

    need("mosquitto_pub")
    readings = list(history())
    owner.set_up()
    old = list(readings)
    publish(ROOF01, celsius=85)
    publish(ROOF02, celsius=40)
    load_history(owner, old)
    owner.publish(ROOF17, "131 kWh", "92 C")
    sees_filled_gaps(owner, readings)
    with pytest.raises(psycopg.OperationalError, match=r"password|secret"):
        owner.connect("anybody", "")

    counter = str(readings[-2].kwh).removesuffix(".0")
    hot, text, silent = ALARMS.replace("10m", "3s").replace("18250.5", counter).splitlines()
    wait_for(lambda: all(map(owner.told, (hot, text, silent))), PATIENCE, "the alarms")
    owner.run(SET_POINT)

    (owner.folder / "fix.csv").write_text(export(filter(is_in_wrong_week, readings)))
    owner.run(FIX)
    owner.sees_energy(readings)
    owner.run(ERASE)
    readings = [one for one in readings if one.key != ROOF17]
    owner.sees_energy(readings)

    owner.reboot()
    assert owner.device("mosquitto_sub -t solar/roof01/limit -C 1") == "60\n"
    publish(ROOF01, celsius=40)
    owner.sees_energy(readings)
    wait_for(
        lambda: owner.told(f"Resolved: faults no longer has the row inverter={ROOF01}"), PATIENCE, "the alarm's end"
    )
    assert owner.told(hot) == 1

    assert restored(owner) == {(one.key, one.kwh) for one in readings}


@pytest.mark.processes
@pytest.mark.tools
@pytest.mark.keyless("a reader has no key")
@pytest.mark.timeout(600)
def test_the_example_runs_as_its_first_lines_say(owner):
    file = owner.folder / "examples/solar/cluster.yaml"
    dev, load, query = re.findall(r"(?m)^#     (.*)", file.read_text())
    file.write_text(owner.local(file.read_text()))
    views = file.with_name("views.yaml")
    views.write_text(views.read_text().replace("every: 1m", "every: 1s"))
    owner.type(dev.replace("--mqtt", "--mqtt 1883"))
    owner.run(load.replace(" | ", " | tee history.csv | "))
    with (owner.folder / "history.csv").open() as lines:
        made = sum(float(row["kw"]) for row in csv.DictReader(lines))

    def total():
        return sum(float(row["kwh"] or 0) for row in csv.DictReader(owner.run(answer).splitlines()))

    answer = f"{query} --csv 2> /dev/null || true"
    # Each month is rounded, and the first reading of each roof has no step.
    wait_for(lambda: total() == pytest.approx(made, abs=40), PATIENCE, "the months")


def rows_of(folder, sql, *readings):
    """Returns a query's rows over readings, each a key, a time in Berlin and a value."""
    with running_node(folder) as node, Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("readings")
        with Producer(node.servers, serializer="json") as producer:
            for key, time, value in readings:
                at = datetime.fromisoformat(time).replace(tzinfo=BERLIN)
                producer.send("readings", value, key, timestamp=int(at.timestamp() * 1000))
        return sorted(query(sql, servers=node.servers, time_zone="Europe/Berlin").fetchall())


@pytest.mark.processes
def test_a_retired_inverter_is_no_fault(tmp_path):
    hot = {"kwh": 5, "celsius": 90}
    readings = [(ROOF01, "2026-06-01 12:00", hot), (ROOF02, "2026-06-01 12:00", hot), (ROOF02, "2026-06-02", None)]
    assert rows_of(tmp_path, yaml.safe_load(VIEWS)["views"]["faults"]["sql"], *readings) == [(ROOF01, 90, 5)]


@pytest.mark.processes
def test_a_counter_that_begins_again_each_day_counts_once_across_a_silence(tmp_path):
    [old] = re.findall(r"replace the condition `(.*?)`", PAGE)
    sql = yaml.safe_load(VIEWS)["views"]["energy"]["sql"].replace(old, IS_RESET)
    counters = {
        "01 06:00": 0.1, "01 19:00": 52, "01 20:00": 53,
        "02 15:00": 39, "02 20:00": 45,  # lower, but not by half
        "03 17:00": 50, "03 20:00": 52,  # higher
        "04 00:05": 52, "04 06:00": 0.5, "04 20:00": 30,  # it begins again only at dawn
        "05 02:00": 32, "05 06:00": 0.5, "05 20:00": 30,  # the night still shows the rest of the day before
        "06 03:00": 30, "06 15:00": 28, "06 20:00": 31,  # silent only after midnight
        "07 00:00": 0, "07 08:55": 9, "07 09:00": 9.5, "07 09:05": 9.5,
        "07 09:10": 9.4, "07 09:15": 9.4,  # a slight fall is no reset
    }  # fmt: skip
    rows = rows_of(tmp_path, sql, *((ROOF01, f"2026-06-{time}", {"kwh": kwh}) for time, kwh in counters.items()))
    assert {day.day: kwh for _, day, kwh in rows} == {1: 52.9, 2: 45, 3: 52, 4: 30, 5: 32, 6: 31, 7: 9.5}


def test_the_example_has_the_pages_files():
    assert (EXAMPLE / "resources.yaml").read_text() == RESOURCES
    assert (EXAMPLE / "views.yaml").read_text() == VIEWS
    assert (EXAMPLE / "cluster.yaml").read_text().endswith(CLUSTER.replace(URL, "syslog://").replace(NAS, "backups"))


def test_each_service_runs_once_after_the_cluster_has_grown(tmp_path):
    nodes = "nodes: {hall: '192.168.1.11:5550', store: '192.168.1.12:5550', office: '192.168.1.13:5550'}\n"
    (tmp_path / "cluster.yaml").write_text(f"name: solar\nkey: cluster.key\n{nodes}{CLUSTER}")
    services = config.loads("node: store\ndata: data\ncluster: cluster.yaml\n", tmp_path / "node.yaml").services
    places = {one.name: "any one" if one.one_of else one.nodes for one in services}
    assert places == {"views": "any one", "sql": ("hall",), "notify": "any one", "backup": ("hall",)}
