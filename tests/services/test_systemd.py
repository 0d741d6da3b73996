"""The unit that `zbroker cluster init` writes, under a real systemd."""

import re

import pytest
from support.patience import PATIENCE
from support.systemd import SystemdMachine, debian_image, wheels

from zbroker.testing.lan import Lan
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.keyless("`cluster init` makes the key"), pytest.mark.timeout(900)]

UNIT = "zbroker-hall"
SERVICES = """
services:
  camera:
    command: [sleep, infinity]
    key: cluster.key
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    debian_image()
    with Lan(["hall", "store"]) as lan, SystemdMachine(lan, "hall", tmp_path_factory.mktemp("hall")) as machine:
        wheels(machine.root / "root/wheels")
        machine.run("useradd --system zbroker")
        machine.run("python3 -m venv /opt/zbroker/.venv")
        machine.run("/opt/zbroker/.venv/bin/pip install --no-index --find-links /root/wheels zbroker")
        yield machine


@pytest.fixture
def install(machine):
    def install(*other_nodes):
        nodes = " ".join(f"--node {node}" for node in (f"hall={machine.address}", *other_nodes))
        machine.run(f"/opt/zbroker/.venv/bin/zbroker cluster init /var/lib/zbroker {nodes}")
        machine.run("cp -r /var/lib/zbroker/shared/. /var/lib/zbroker/hall/")
        with (machine.root / "var/lib/zbroker/hall/node.yaml").open("a") as file:
            file.write(SERVICES)
        machine.run(f"cp /var/lib/zbroker/hall/{UNIT}.service /etc/systemd/system/; systemctl daemon-reload")

    yield install
    machine.run(f"systemctl stop {UNIT}; systemctl reset-failed; rm -r /var/lib/zbroker")


def shown(machine, name):
    return machine.run(f"systemctl show --value -p {name} {UNIT}").stdout.strip()


def wait_for_line(machine, text):
    """Waits until the node's present process has logged a text."""
    command = f"journalctl -o cat _SYSTEMD_INVOCATION_ID={shown(machine, 'InvocationID')}"
    wait_for(lambda: text in machine.run(command).stdout, PATIENCE, text)


def camera(machine):
    return machine.run("pgrep -x sleep", check=False).stdout.strip()


def test_a_reload_at_once_after_a_restart_is_carried_out(machine, install):
    install()
    for _ in range(3):
        machine.run(f"systemctl restart {UNIT}; systemctl reload {UNIT}")
        wait_for_line(machine, "reloaded `services:`")
        wait_for(lambda: camera(machine), PATIENCE)
        assert (shown(machine, "ActiveState"), shown(machine, "NRestarts")) == ("active", "0")
    machine.run(f"systemctl stop {UNIT}")
    assert (shown(machine, "Result"), camera(machine)) == ("success", "")


def test_the_start_waits_for_no_other_node(machine, install):
    install("store=10.77.0.2")
    machine.run(f"systemctl start {UNIT}", timeout=PATIENCE)
    assert shown(machine, "ActiveState") == "active"


def test_a_wrong_file_fails_the_start(machine, install):
    install()
    machine.run("echo 'colour: red' >> /var/lib/zbroker/hall/node.yaml")
    assert machine.run(f"systemctl start {UNIT}", check=False).returncode == 1


def test_a_service_is_killed_before_the_node_and_the_unit_stays_up(machine, install):
    install()
    machine.run(f"systemctl start {UNIT}")
    node, service = shown(machine, "MainPID"), wait_for(lambda: camera(machine), PATIENCE)
    node_score, service_score = map(
        int, machine.run(f"cat /proc/{node}/oom_score /proc/{service}/oom_score").stdout.split()
    )
    assert service_score > node_score
    assert shown(machine, "OOMPolicy") == "continue"
    assert "NOTIFY_SOCKET" not in machine.run(f"cat /proc/{service}/environ").stdout

    machine.run(f"kill -KILL {service}")
    wait_for(lambda: camera(machine) not in ("", service), PATIENCE)
    assert shown(machine, "MainPID") == node


def test_the_unit_of_an_older_release_works_and_survives_a_reload_while_modules_load(machine, install):
    install()
    unit = machine.root / f"etc/systemd/system/{UNIT}.service"
    unit.write_text(re.sub(r"^(Type|OOMPolicy)=.*\n", "", unit.read_text(), flags=re.MULTILINE))
    # The node waits for this file, so it cannot have finished its start before the reload.
    machine.run("cd /var/lib/zbroker/hall; mv node.yaml real.yaml; mkfifo node.yaml")
    machine.run(f"systemctl daemon-reload; systemctl start {UNIT}")
    machine.run(
        f"cd /var/lib/zbroker/hall; exec 3> node.yaml; systemctl reload {UNIT};"
        "cat real.yaml >&3; mv real.yaml node.yaml",
        timeout=PATIENCE,
    )
    wait_for_line(machine, "reloaded `services:`")
    wait_for(lambda: camera(machine), PATIENCE)
    assert shown(machine, "NRestarts") == "0"
