"""The plant of docs/guides/plant.md: three `SystemdMachine`s, and their owner's computer with PostgreSQL.

That computer also has a Mosquitto, for the plants of releases without an MQTT server.
"""

import contextlib
import itertools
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
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.bridges import Mosquitto, Postgres, query
from support.mqtt_devices import publish_at_any
from support.patience import PATIENCE
from support.systemd import ROOT, SystemdMachine, debian_image
from support.tools import need
from zbroker import Admin, Consumer
from zbroker.testing.lan import Lan
from zbroker.testing.nodes import wait_for

MACHINES = ("hall", "store", "office")
EXTRAS = "mqtt,notify,sql,web"
OLD_RELEASE = "183117be"
LAST_RELEASE = "c28f6428"
COMMAND_TIMEOUT_S = 900


@contextlib.contextmanager
def fresh_plant(folder):
    """Yields a `Plant` whose machines have only Debian. During the block, this thread reaches only their LAN."""
    debian_image()
    with contextlib.ExitStack() as stack:
        lan = stack.enter_context(Lan([*MACHINES, "owner"]))
        stack.enter_context(lan.inside("owner"))
        yield Plant(folder, lan, stack)


class Plant:
    """The machines, and the owner's shell.

    Attributes:
        home: the shell's folder. `shared`: the folder plant/shared in it.
        variables: the shell's environment.
        sent: how many of the sensors' readings were acknowledged.
        login: the sensors' user and password at the nodes' MQTT servers. Without it, they publish to Mosquitto.
    """

    def __init__(self, folder, lan, stack):
        self._folder = folder
        self._lan = lan
        self._stack = stack
        self._probes = itertools.count()
        self.sent = 0
        self.login = ()
        self.home = folder / "home"
        self.shared = self.home / "plant/shared"
        shutil.copytree(ROOT / "examples/plant", self.home / "examples/plant")
        address = self.owner_address = lan.addresses["owner"]
        self.postgres = stack.enter_context(Postgres(address))
        self.mosquitto = stack.enter_context(Mosquitto(folder, f"listener 1883 {address}", "allow_anonymous true"))
        self._ssh = folder / "ssh"
        self._configure_ssh()
        path = os.pathsep.join([str(self._ssh), str(Path(sys.executable).parent), os.environ["PATH"]])
        self.variables = {"PATH": path, "HOME": str(self.home), "LANG": "C.UTF-8", "PYTHONPATH": str(ROOT)}
        self.variables["PGPASSWORD"] = "s3cret"
        self.machines = {}
        for name in MACHINES:
            self.put_new_machine(name)

    # Machines ---

    def _configure_ssh(self):
        """Writes an `ssh` and an `scp` that use none of the real user's settings, keys or known hosts."""
        self._ssh.mkdir()
        subprocess.run([need("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-f", self._ssh / "id"], check=True)
        (self._ssh / "config").write_text(
            f"User ada\nIdentityFile {self._ssh}/id\nIdentitiesOnly yes\nIdentityAgent none\nBatchMode yes\n"
            f"UserKnownHostsFile {self._ssh}/%h.known\nGlobalKnownHostsFile none\nStrictHostKeyChecking yes\n"
        )
        for program in ("ssh", "scp"):
            (self._ssh / program).write_text(f'#!/bin/sh\nexec {need(program)} -F {self._ssh}/config "$@"\n')
            (self._ssh / program).chmod(0o755)

    def put_new_machine(self, name):
        """Boots a fresh machine with the owner's login. An earlier machine of that name is destroyed."""
        if name in self.machines:
            self.machines[name].__exit__()
        machine = self.machines[name] = self._stack.enter_context(SystemdMachine(self._lan, name, self._folder / name))
        machine.run(
            "useradd --create-home --shell /bin/bash ada; chmod 700 /home/ada; mkdir /home/ada/.ssh;"
            f"echo {shlex.quote((self._ssh / 'id.pub').read_text())} > /home/ada/.ssh/authorized_keys;"
            "echo 'ada ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ada; mkdir -p -m 777 /mnt/nas"
        )
        host_key = (machine.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text()
        (self._ssh / f"{machine.address}.known").write_text(f"{machine.address} {host_key}")

    def give_new_address(self, name):
        """Changes a running machine's address, as a router might. Returns the new address."""
        old = self._lan.addresses[name]
        new = self._lan.addresses[name] = f"{old}0"
        with self._lan.inside(name):
            for action, address in (("delete", old), ("add", new)):
                subprocess.run([need("ip"), "address", action, f"{address}/24", "dev", "lan"], check=True)
        (self._ssh / f"{new}.known").write_text((self._ssh / f"{old}.known").read_text().replace(old, new))
        return new

    def node_pids(self):
        """Returns the process id of each machine's node."""
        show = "systemctl show --value -p MainPID zbroker-"
        return {name: int(machine.run(show + name).stdout) for name, machine in self.machines.items()}

    def installed(self, file):
        """Returns the different texts that a file has in the nodes' folders."""
        return {(each.root / "var/lib/zbroker" / name / file).read_text() for name, each in self.machines.items()}

    # The owner ---

    def blocks(self, page):
        """Returns a page's blocks of shell commands and of YAML, with this plant's addresses and passwords."""
        text = re.sub(r" \\\n +", " ", page.read_text(encoding="utf-8"))  # one line for each command
        text = text.replace("ada@192.168.1.20/plant", f"ada@192.168.1.20:{self.postgres.port}/postgres")
        text = text.replace("PGPASSWORD=secret", "PGPASSWORD=s3cret")
        text = re.sub(r"mailtos://[^']+", "syslog://", text)
        for number, address in zip((11, 12, 13, 20), self._lan.addresses.values(), strict=True):
            text = text.replace(f"192.168.1.{number}", address)
        return re.findall(r"```(?:sh|yaml)\n(.*?)```", text, re.DOTALL)

    @contextlib.contextmanager
    def started(self, script):
        """Yields a shell that runs commands. The end of the block kills the shell and its children."""
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        options = {"cwd": self.home, "env": self.variables, "text": True, "start_new_session": True}
        with subprocess.Popen(["bash", "-ec", script], **pipes, **options) as shell:
            try:
                yield shell
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)

    def run(self, script, *, fails=False):
        """Runs commands on the owner's computer, and returns their output. An exported key lasts."""
        print(f"{time.strftime('%X')} $ {script}", flush=True)
        with self.started(script) as shell:
            output, _ = shell.communicate(timeout=COMMAND_TIMEOUT_S)
        print(output, flush=True)
        assert bool(shell.returncode) == fails, output
        if exported := re.search(r"export ZBROKER_KEY=\$PWD/(\S+)", script):
            self.variables["ZBROKER_KEY"] = str(self.home / exported[1])
        return output

    def run_on(self, name, script):
        """Runs commands in the owner's login on a machine."""
        return self.run(shlex.join(["ssh", self.machines[name].address, f"set -e\n{script}"]))

    def deploy(self, options="", *, fails=False):
        return self.run(f"zbroker cluster deploy plant {options}", fails=fails)

    def use_example_of(self, checkout):
        """Replaces the example's files by those of a release, on which today's files need not run."""
        shutil.copytree(checkout / "examples/plant", self.home / "examples/plant", dirs_exist_ok=True)

    def use_wheels(self, wheels):
        """Gives the plant the packages for a LAN without internet."""
        shutil.rmtree(self.home / "plant/wheels", ignore_errors=True)
        shutil.copytree(wheels, self.home / "plant/wheels")

    def append(self, file, text):
        with (self.shared / file).open("a", encoding="utf-8") as opened:
            opened.write(text)

    def edit(self, file, old, new):
        text = (self.shared / file).read_text(encoding="utf-8")
        assert old in text
        (self.shared / file).write_text(text.replace(old, new), encoding="utf-8")

    @contextlib.contextmanager
    def without_the_app(self):
        """Leaves the app out of the folder. Once today's workers have run, old releases refuse the app's state."""
        file = self.shared / "cluster.yaml"
        text = file.read_text(encoding="utf-8")
        self.edit(file.name, re.search(r"(?m)^  ovens:\n(    .*\n)+", text)[0], "")
        yield
        file.write_text(text, encoding="utf-8")

    def admin(self):
        return Admin(key=self.variables["ZBROKER_KEY"], timeout=PATIENCE)

    def records(self, topic):
        with Consumer(None, topic, key=self.variables["ZBROKER_KEY"], start="earliest", until_end=True) as consumer:
            return list(consumer)

    # Sensors ---

    def publish(self, oven, *degrees):
        topic = f"plant/{oven}"
        payloads = [json.dumps({"celsius": float(celsius)}) for celsius in degrees]
        if self.login:
            addresses = [f"{self._lan.addresses[name]}:1883" for name in MACHINES]
            publish_at_any(addresses, self.login, [(topic, payload) for payload in payloads])
        else:
            self.mosquitto.publish(topic, payloads)

    def wait_for_subscription(self):
        """Waits until the bridge has subscribed for the first time. Before that, Mosquitto keeps nothing for it."""
        wait_for(lambda: self.publish("first", 20) or self.records("readings"), 3 * PATIENCE, "a first record")

    @contextlib.contextmanager
    def sensors_writing(self):
        """Publishes the temperatures 0, -1, -2 and so on during a block. Afterwards, all must be in the database."""
        stopping = threading.Event()

        def publish():
            while not stopping.wait(0.2):
                self.publish(f"freezer-{self.sent % 7}", -self.sent)
                self.sent += 1

        with ThreadPoolExecutor(1) as pool:
            publisher = pool.submit(publish)
            try:
                yield
            finally:
                stopping.set()
            publisher.result()
        assert self.sent
        self.wait_for_readings()

    def wait_for_readings(self):
        """Waits until every reading so far is in the database."""
        wanted = {(-number,) for number in range(self.sent)}
        statement = "select celsius from readings"
        wait_for(lambda: wanted <= set(query(self.postgres.url, statement)), 3 * PATIENCE, "every reading's row")

    def assert_alarm_limit(self, limit):
        """Checks that 30 ovens raise an alarm just above a temperature, and none at that temperature."""
        prefix = f"probe-{next(self._probes)}-"
        for oven in range(30):
            self.publish(f"{prefix}{oven}", *[limit] * 3, *[limit + 1] * 3)

        def alarms():
            return [json.loads(each.value)["celsius"] for each in self.records("alarms") if prefix.encode() in each.key]

        wait_for(lambda: len(alarms()) >= 30, 3 * PATIENCE, "30 alarms")
        assert alarms() == [limit + 1] * 30
