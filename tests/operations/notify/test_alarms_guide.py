"""The alarms of docs/guides/alarms.md on a real node, with shorter delays."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
import sys
import threading

import duckdb
import pytest
from click.testing import CliRunner
from docs.pages import DOCS, examples
from services.plant_files import set_services
from support.inboxes import Webhook
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.cli.root import cli
from zbroker.errors import ZBrokerError
from zbroker.node.config.services import read_dev_services
from zbroker.testing.nodes import NodeProcess, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.keyless("the guide's services have no key")]

PAGE = (DOCS / "guides/alarms.md").read_text(encoding="utf-8")
ROWS, LASTING, SILENT, SERVICES = [one for one in examples(PAGE) if one.option("run by")]


@pytest.fixture
def node(tmp_path):
    process = NodeProcess(tmp_path)
    yield process
    process.close()


@contextlib.contextmanager
def devices(node, readings):
    """Sends `readings`, which may change meanwhile, five times a second."""

    def send():
        with Producer(node.servers, serializer="json") as producer:
            while not stopping.wait(0.2):
                for (topic, key), value in list(readings.items()):
                    with contextlib.suppress(ZBrokerError):
                        producer.send(topic, value, key).result()

    stopping = threading.Event()
    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def services_of_the_guide(folder):
    (folder / "guide.yaml").write_text("node: a\n" + SERVICES.text)
    commands = {one.name: shlex.join(one.words) for one in read_dev_services(folder / "guide.yaml", ["a"], None)}
    for block in ROWS, SILENT:
        assert block.text.partition("zbroker notify")[2].strip() in commands["notify"]
    notify = commands.pop("notify").replace("10m", "5s") + " --after 2s"
    assert shlex.split(LASTING.text.replace("\\\n", ""))[4].split() == shlex.split(commands["weak"])[3].split()
    views = {
        name: {"zbroker": re.sub(r"--every \w+", "", command.replace("15 minutes", "1 second"))}
        for name, command in commands.items()
    }
    return views | {"notify": {"zbroker": notify, "env_file": "notify.env"}}


@pytest.mark.timeout(600)
def test_each_alarm_comes_once_and_is_resolved_once_through_a_reboot(node, tmp_path):
    def told(label):
        lines = (line for message in webhook.messages for line in message.body.splitlines())
        about = ("weak", "warm", "f-")
        return sorted(line for line in lines if line.startswith(tuple(f"{label}: {one}" for one in about)))

    alarms = [SILENT.output.strip().replace("10m", "5s"), "Problem: warm: freezer=f-2, latest=-9", ROWS.output.strip()]
    readings = {("readings", f"inv-{n}"): {"kw": kw} for n, kw in ((1, 20), (2, 21), (3, 0))}
    readings["freezers", "f-2"] = {"celsius": -9}
    node.start(PATIENCE).admin.create_topics(["readings", "freezers"])
    with Producer(node.servers, serializer="json") as producer:
        producer.send("freezers", {"celsius": -19}, "f-1").result()
    assert node.stop(PATIENCE) == 0
    with Webhook() as webhook:
        (tmp_path / "notify.env").write_text(f"ZBROKER_NOTIFY={webhook.url}\n")
        set_services(node, services_of_the_guide(tmp_path))
        node.start(PATIENCE)
        with devices(node, readings):
            wait_for(lambda: len(told("Problem")) >= 3, PATIENCE, "the alarms")
            assert node.stop(PATIENCE) == 0
            node.start(PATIENCE)
            # A new alarm shows that the views and the command work again, and have had time to repeat the others.
            readings["freezers", "f-3"] = {"celsius": 4}
            wait_for(lambda: len(told("Problem")) >= 4, PATIENCE, "a new alarm")
            assert told("Problem") == sorted([*alarms, "Problem: warm: freezer=f-3, latest=4"])
            assert told("Resolved") == []

            readings |= {("freezers", name): {"celsius": -20} for name in ("f-1", "f-2", "f-3")}
            readings |= {("readings", f"inv-{n}"): {"kw": 10_000} for n in (1, 2, 3)}
            wait_for(lambda: len(told("Resolved")) >= 4, PATIENCE, "the ends")
        assert node.stop(PATIENCE) == 0
    assert [line[9:13] for line in told("Problem")] == [line[10:14] for line in told("Resolved")]
    assert "topic create" not in node.said()


def alarms_of(view, readings, folder):
    """Returns the keys in a service's view. A reading has a key, a value, its age and its clock's error in minutes."""
    (folder / "guide.yaml").write_text("node: a\n" + SERVICES.text)
    [sql] = [one.words[3] for one in read_dev_services(folder / "guide.yaml", ["a"], None) if one.name == view]
    rows = ", ".join(map(str, readings))
    with duckdb.connect() as connection:
        for topic in "readings", "freezers":
            connection.execute(f"""
                create table {topic} as select _key, v as kw, v as celsius, now() - to_minutes(age) as _arrival,
                    _arrival + to_minutes(error) as _timestamp from (values {rows}) t(_key, v, age, error)
            """)
        return [row[0] for row in connection.execute(sql).fetchall()]


@pytest.mark.parametrize("error", [0, 60, -600])
def test_a_weak_inverter_stays_through_night_and_silence_until_it_works(error, tmp_path):
    def hour(age, *kws):
        return [(f"inv-{n}", kw, age - minute, error * (n == 2)) for n, kw in enumerate(kws) for minute in range(60)]

    day = hour(900, 20, 21, 0)
    for later in [], hour(600, 0, 0, 0), hour(60, 20, 21):
        assert alarms_of("weak", day + later, tmp_path) == ["inv-2"]
    assert alarms_of("weak", day + hour(60, 20, 21, 19), tmp_path) == []


@pytest.mark.parametrize(
    ("kw", "strays"),
    [
        (20, [("inv-0", 65_535, 40, 0)]),
        (20, [("inv-0", 0, 40, -15 * n) for n in range(96, 106)]),
        (0, [(f"inv-{n}", 100, 40, -3000) for n in (0, 1)]),
    ],
    ids=["a wild value", "a correction by day", "corrections at night"],
)
def test_no_inverter_is_weak_because_of_a_wild_value_or_a_correction(kw, strays, tmp_path):
    live = [(f"inv-{n}", value, age, 0) for n in range(3) for value, age in ((20, 600), (kw, 40))]
    assert alarms_of("weak", live + strays, tmp_path) == []


@pytest.mark.parametrize("error", [0, 60, -600])
def test_a_warm_freezer_stays_through_silence_and_old_readings_until_it_is_cold(error, tmp_path):
    cold, door, warm = ("f", -20, 300, error), ("f", -5, 290, error), ("f", -5, 270, error)
    assert alarms_of("warm", [cold, door], tmp_path) == []
    assert alarms_of("warm", [cold, door, warm], tmp_path) == ["f"]
    assert alarms_of("warm", [cold, door, warm, ("f", -20, 0, -3000)], tmp_path) == ["f"]
    assert alarms_of("warm", [cold, door, warm, ("f", -20, 1, error)], tmp_path) == []


def test_a_test_refuses_a_mistyped_view(node):
    def status(name):
        words = ["notify", webhook.url, "--view", name, "--test", "--servers", node.servers]
        return CliRunner().invoke(cli, words).exit_code

    node.start(PATIENCE).admin.create_topic("hot")
    with Webhook() as webhook:
        assert (status("hot"), status("hott")) == (0, 1)


def test_a_view_with_numbered_rows_is_refused_even_while_it_has_none(node):
    def run(*words):
        command = [sys.executable, "-m", "zbroker", *words, "--servers", node.servers]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)

    node.start(PATIENCE).admin.create_topic("readings")
    with Producer(node.servers, serializer="json") as producer:
        producer.send("readings", {"kw": 5}, "inv-1").result()
    assert run("view", "run", "dead", "select kw from readings where kw = 0", "--until-end").returncode == 0
    with Webhook() as webhook:
        refused = run("notify", webhook.url, "--view", "dead")
    assert refused.returncode == 1
    assert "--view dead: its rows are numbered" in refused.stderr
    assert "--key-field" in refused.stderr
