"""A plant as its owner runs it: three machines from `cluster init`, devices with keys, a group and a windowed app."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.patience import PATIENCE
from support.tools import missing

from zbroker import Admin, Consumer, MemberFenced, Producer, ZBrokerError
from zbroker.testing.lan import Lan, why_not
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.slow, pytest.mark.timeout(400)]

MACHINES = ("hall", "store", "office")
DEVICES = 2
BEGIN = 1_700_000_000_000
APP = """
from zbroker.streams import App, count, total, tumbling

app = App("climate", idle="1h", state_dir="state")
readings = app.stream("readings", time="at").key("sensor")
readings.window(tumbling("1s", grace=0)).aggregate(n=count(), sum=total("number")).to("seconds")
app.run()
"""


def abandon(producer):
    """Closes a producer whose nodes are gone. Its last records fail."""
    with contextlib.suppress(ZBrokerError):
        producer.close(0)


class Plant(contextlib.ExitStack):
    """The calling thread is on the machine `laptop`."""

    def __init__(self, lan, folder):
        super().__init__()
        self.lan, self.folder, self.nodes = lan, folder, []
        self.key = folder / "plant/hall/cluster.key"
        self.stopping = threading.Event()
        self.acknowledged = [0] * DEVICES
        self.shown = []
        self.threads = self.enter_context(ThreadPoolExecutor(DEVICES + 1))
        self.callback(self.stopping.set)

    def start(self, *words, key="", **options):
        variables = {name: value for name, value in os.environ.items() if not name.startswith("ZBROKER_")}
        variables |= {"ZBROKER_KEY": str(key)} if key else {}
        process = self.enter_context(
            subprocess.Popen([sys.executable, *words], env=variables, text=True, **{"cwd": self.folder, **options})
        )
        self.callback(process.kill)
        return process

    def zbroker(self, line):
        key = self.key if self.key.exists() else ""
        process = self.start("-m", "zbroker", *line.split(), key=key, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        said = process.communicate(timeout=PATIENCE)[0]
        assert process.returncode == 0, said
        return said

    def set_up_machines(self):
        for name in MACHINES:
            copy = shutil.copytree(self.folder / "plant" / name, self.folder / "machines" / name)
            shutil.copytree(self.folder / "plant/shared", copy, dirs_exist_ok=True)
            with self.lan.inside(name), (self.folder / f"{name}.log").open("a") as log:
                words = "-m", "zbroker", "run", str(copy / "node.yaml"), "--stop-with-stdin"
                self.nodes.append(self.start(*words, cwd="/", stdin=subprocess.PIPE, stderr=log))
        self.zbroker(f"cluster status --wait {PATIENCE}")
        assert all((self.folder / "machines" / name / "data/node.json").exists() for name in MACHINES)

    def burn_down(self):
        while self.nodes:
            self.nodes[-1].kill()
            self.nodes.pop().wait()
        shutil.rmtree(self.folder / "machines")

    def device(self, index):
        with Producer(key=self.folder / f"oven{index}.key", serializer="json", linger_ms=0) as producer:
            self.callback(abandon, producer)  # or a test that fails waits for its records
            for first in itertools.count(0, 5):
                if self.stopping.wait(0.02):
                    return
                readings = [
                    {"sensor": f"s{number % 3}", "number": number, "at": BEGIN + 100 * number}
                    for number in range(first, first + 5)
                ]
                for sent in [producer.send("readings", reading, partition=index) for reading in readings]:
                    sent.result()
                self.acknowledged[index] = first + 5

    def panel(self):
        key = self.folder / "panel.key"
        with Consumer(None, "seconds", group="panel", start="earliest", key=key, deserializer="json") as consumer:
            while not self.stopping.is_set():
                with contextlib.suppress(MemberFenced):  # the new cluster does not know the member, which joins again
                    self.shown += [(one.key, one.value["start"]) for one in consumer.poll(0.1)]

    def read(self, topic):
        with Consumer(None, topic, start="earliest", until_end=True, key=self.key, deserializer="json") as consumer:
            return list(consumer)


@pytest.fixture
def plant(tmp_path, monkeypatch):
    if reason := why_not():
        missing(reason)
    monkeypatch.delenv("ZBROKER_SERVERS", raising=False)
    with Lan([*MACHINES, "laptop"]) as lan, lan.inside("laptop"), Plant(lan, tmp_path) as made:
        yield made


@pytest.mark.long
def test_a_plant_is_backed_up_under_load_destroyed_and_restored_and_all_goes_on(plant):
    plant.zbroker("cluster init plant " + " ".join(f"--node {name}={plant.lan.addresses[name]}" for name in MACHINES))
    plant.set_up_machines()
    with Admin(key=plant.key, timeout=PATIENCE) as admin:
        for topic in ("readings", "seconds"):
            assert len(admin.create_topic(topic, DEVICES).partitions[0].replicas) == 3
        for index in range(DEVICES):
            admin.add_user(f"oven{index}", plant.folder / f"oven{index}.key", write="readings", rate="1MiB/s")
        admin.add_user("panel", plant.folder / "panel.key", read="seconds", group="panel")
        plant.zbroker("user add climate --app climate --read readings --write seconds")
        users = admin.users()
        app = plant.start("-c", APP, key="climate.key")
        running = [plant.threads.submit(plant.device, index) for index in range(DEVICES)]
        running.append(plant.threads.submit(plant.panel))

        def wait_until(condition, what):
            wait_for(
                lambda: app.poll() is not None or any(one.done() for one in running) or condition(), PATIENCE, what
            )
            assert (app.poll(), [one.result() for one in running if one.done()]) == (None, [])

        def committed():
            return sum(one.offset or 0 for one in admin.describe_group("panel").offsets)

        wait_until(lambda: len(plant.shown) > 30 and committed(), "results")
        plant.zbroker("backup saved")
        shown_for_good = plant.shown[: committed()]
        assert "1 stream app, 4 users" in plant.zbroker("backup saved")
        count = len(plant.shown)
        wait_until(lambda: len(plant.shown) > count + 30, "results that the backup lacks")

    plant.burn_down()
    plant.set_up_machines()
    before = list(plant.acknowledged)
    assert "1 stream app, 4 users" in plant.zbroker("restore saved")
    wait_until(lambda: min(plant.acknowledged) > max(before) + 100, "the devices to go on")
    last = BEGIN + 100 * (max(before) + 50) // 1000 * 1000
    wait_until(lambda: {(b"s%d" % n, last) for n in range(3)} <= set(plant.shown), "the app and the group to go on")

    expected = defaultdict(list)
    for one in plant.read("readings"):
        expected[one.value["sensor"].encode(), one.value["at"] // 1000 * 1000].append(one.value["number"])
    expected = sorted((*window, len(found), sum(found)) for window, found in expected.items() if window[1] <= last)
    results = [(one.key, one.value["start"], one.value["n"], one.value["sum"]) for one in plant.read("seconds")]
    assert sorted(one for one in results if one[1] <= last) == expected
    assert set(plant.shown) >= {one[:2] for one in expected}
    assert plant.shown.count(shown_for_good[0]) == 1
    with Admin(key=plant.key, timeout=PATIENCE) as admin:
        assert admin.users() == users
