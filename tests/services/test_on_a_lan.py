"""The factory of examples/plant on three machines, with a bridge from Mosquitto in place of the MQTT server. A fourth
machine has Mosquitto and PostgreSQL."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest
from services.plant_files import copy_example
from support.bridges import Mosquitto, Postgres, query, row_count
from support.patience import PATIENCE
from support.processes import gone
from support.tools import missing

from zbroker import Admin
from zbroker.node.config.cluster_folders import HOME
from zbroker.testing.lan import Lan, why_not
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.soak, pytest.mark.timed, pytest.mark.tools, pytest.mark.keyless("it makes its own keys")]

MACHINES = ("hall", "store", "office")
BRIDGES = ("archive", "sensors")
FAIL_OVER_S = 5
ON_HALL = "    one_of: [hall]\n"
"""The bridges begin with this line, so that one machine has both."""
RIGHTS = {
    "sensors": "--write readings",
    "archive": "--read readings --group archive",
    "ovens": "--app ovens --read readings --write averages --write alarms --write rejected",
    "tickets": "--read alarms --group tickets",
    "web": "",
}


class Machine:
    """It does what systemd would do with its only unit."""

    def __init__(self, lan, home, name):
        self.name = name
        self.folder = home / name
        self.log = home / f"{name}.log"
        self._lan = lan
        self._unit = (self.folder / f"zbroker-{name}.service").read_text().replace(HOME, str(home))

    def _words(self, key):
        return shlex.split(re.search(f"^{key}=(.*)", self._unit, re.MULTILINE)[1])

    def boot(self):
        variables = dict(word.split("=", 1) for word in self._words("Environment"))
        with self._lan.inside(self.name), self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._words("ExecStart"), env=variables, cwd="/", stderr=log, start_new_session=True
            )

    def reload(self):
        subprocess.run(
            [word.replace("$MAINPID", str(self.process.pid)) for word in self._words("ExecReload")], check=True
        )

    def lose_power(self):
        self._lan.unplug(self.name)
        self.kill()

    def kill(self):
        if self.process.poll() is None:
            descendants = [each.pid for each in psutil.Process(self.process.pid).children(recursive=True)]
            self.process.kill()
            self.process.wait()
            wait_for(lambda: gone(descendants), PATIENCE, f"the services of {self.name} to end")

    def starts(self, service):
        return self.log.read_text().count(f"service {service} is started")


def zbroker(*words, key=""):
    command = [sys.executable, "-m", "zbroker", *map(str, words)]
    subprocess.run(command, env=os.environ | {"ZBROKER_KEY": str(key)}, check=True, capture_output=True)


def install_factory(machines, folder, servers, mosquitto_port, postgres_port):
    """Creates topics and users, and gives each machine the example's services, without its simulator."""
    example = copy_example(folder).read_text()
    source = f"mqtt://{servers}:{mosquitto_port}/plant/#"
    services = f"services:\n  sensors:\n    zbroker: bridge {source} topic:readings\n    key: keys/sensors.key\n"
    services += example[example.index("  # One copy in the cluster") :]
    services = services.replace("sql:sqlite:///plant.db", f"sql:postgresql://ada@{servers}:{postgres_port}/postgres")
    services = services.replace("key: keys/archive.key", "key: keys/archive.key\n    env_file: keys/archive.env")
    services = services.replace("    zbroker: bridge", f"{ON_HALL}    zbroker: bridge")
    key = machines[0].folder / "cluster.key"
    with Admin(timeout=PATIENCE, key=key) as admin:
        admin.create_topics(["readings", "averages", "alarms", "rejected"])
        admin.declare_queue("tickets", "alarms")
    (folder / "keys").mkdir()
    (folder / "keys" / "archive.env").write_text("PGPASSWORD=s3cret\n")
    with contextlib.chdir(folder / "keys"):
        for user, rights in RIGHTS.items():
            zbroker("user", "add", user, *rights.split(), key=key)
    (folder / "cluster.yaml").unlink()
    for machine in machines:
        shutil.copytree(folder, machine.folder, dirs_exist_ok=True)
        with (machine.folder / "cluster.yaml").open("a") as file:
            file.write(services)
        machine.reload()


@contextlib.contextmanager
def publishing(mosquitto):
    """Publishes numbered readings that are too hot, and yields the numbers that the MQTT broker has acknowledged."""
    numbers = []
    stopping = threading.Event()

    def publish():
        while not stopping.wait(0.05):
            mosquitto.publish("plant/oven-1", [json.dumps({"celsius": 250.0, "n": len(numbers)})])
            numbers.append(len(numbers))

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield numbers
    finally:
        stopping.set()
        thread.join()


def test_both_bridges_start_elsewhere_when_their_machine_loses_power(tmp_path):
    if reason := why_not():
        (missing if "iproute2" in reason else pytest.skip)(reason)
    with contextlib.ExitStack() as stack:
        lan = stack.enter_context(Lan([*MACHINES, "servers"]))
        stack.enter_context(lan.inside("servers"))
        servers = lan.addresses["servers"]
        postgres = stack.enter_context(Postgres(servers))
        mosquitto = stack.enter_context(Mosquitto(tmp_path, f"listener 1884 {servers}", "allow_anonymous true"))
        zbroker("cluster", "init", tmp_path / "plant", *(f"--node={name}={lan.addresses[name]}" for name in MACHINES))
        for name in MACHINES:
            shutil.copy(tmp_path / "plant/shared/cluster.yaml", tmp_path / "plant" / name)
        machines = hall, *others = [Machine(lan, tmp_path / "plant", name) for name in MACHINES]
        for machine in machines:
            machine.boot()
            stack.callback(machine.kill)
        admin = stack.enter_context(Admin(timeout=PATIENCE, key=hall.folder / "cluster.key"))
        wait_for(lambda: all("is serving" in each.log.read_text() for each in machines), PATIENCE, "the nodes")
        assert admin.cluster().name == "plant"
        install_factory(machines, tmp_path / "example", servers, 1884, postgres.port)
        wait_for(lambda: hall.log.read_text().count("bridge ready") == 2, PATIENCE, "the bridges")
        for machine in machines:
            file = machine.folder / "cluster.yaml"
            file.write_text(file.read_text().replace(ON_HALL, ""))
            machine.reload()
        wait_for(lambda: all(each.log.read_text().count("reloaded `") == 2 for each in machines), PATIENCE, "reloads")

        with publishing(mosquitto) as numbers:
            wait_for(lambda: row_count(postgres.url, "readings") > 20, PATIENCE, "the first rows")
            wait_for(lambda: any("ticket: plant" in each.log.read_text() for each in machines), PATIENCE, "a ticket")
            assert not any(machine.starts(bridge) for machine in others for bridge in BRIDGES)
            began = time.monotonic()
            hall.lose_power()
            wait_for(lambda: all(any(each.starts(one) for each in others) for one in BRIDGES), PATIENCE, "the starts")
            started = time.monotonic() - began
            published = len(numbers)
            wait_for(lambda: row_count(postgres.url, "readings") > published, PATIENCE, "new rows")
            print(f"both bridges started after {started:.1f} s, new rows came after {time.monotonic() - began:.1f} s")

        def stored():
            return {int(number) for (number,) in query(postgres.url, "select n from readings")}

        wait_for(lambda: stored() == set(numbers), PATIENCE, "every reading")
        print(f"{len(numbers)} readings, {row_count(postgres.url, 'readings')} rows")
        assert started <= FAIL_OVER_S
        states = {(copy.name, copy.node): copy.state for copy in admin.services()}
        assert sorted(states["sensors", name] for name in MACHINES) == ["running", "standby", "unknown"]
        assert "failing" not in states.values()
        admin.restart_service("nightly")
        wait_for(lambda: admin.describe_service("nightly")[0].last_success, PATIENCE, "the backup")

        lan.plug(hall.name)
        hall.boot()
        wait_for(lambda: not any(one.unhealthy for one in admin.cluster().findings), PATIENCE, "a healthy cluster")
        for machine in machines:
            machine.process.send_signal(signal.SIGTERM)
        assert [machine.process.wait(PATIENCE) for machine in machines] == [0, 0, 0]
        assert not any("s3cret" in each.log.read_text() or "Traceback" in each.log.read_text() for each in machines)
