"""Deployments that go wrong, on machines with a real systemd and a real sshd."""

import pytest
from support.plant_machines import fresh_plant
from support.systemd import debian_image, wheels

from zbroker.operations.deploy.model import Contents
from zbroker.operations.deploy.package import read_package
from zbroker.operations.deploy.ssh import Session

pytestmark = [pytest.mark.long, pytest.mark.keyless("`cluster init` makes the key"), pytest.mark.timeout(1800)]

PROGRAM = "it's a $camera.py"
SERVICES = f'services:\n  camera: {{command: [python3, "{PROGRAM}"], key: cluster.key, nodes: all}}\n'


def packed_by_deploy(folder):
    """Returns a folder of wheels in which zbroker's wheel is the command's own, instead of pip's."""
    contents = Contents()
    own = read_package(None, contents)
    assert read_package(wheels(folder), contents).code == own.code
    next(folder.glob("zbroker-*")).write_bytes(contents[own.wheels[own.wheel].digest])
    return folder


def test_mishaps_are_reported_and_can_be_repaired(tmp_path, monkeypatch):
    debian_image()
    packages = packed_by_deploy(tmp_path / "wheels")
    with fresh_plant(tmp_path) as plant:
        hall, store, _ = plant.machines.values()
        installed = hall.root / "var/lib/zbroker/hall-1" / PROGRAM
        plant.run(f"zbroker cluster init plant --node hall={hall.address} --processes 2")
        plant.use_wheels(packages)
        plant.append("cluster.yaml", SERVICES)
        plant.append(PROGRAM, "import signal\nopen('photo', 'w').close()\nsignal.pause()\n")
        plant.deploy("--dry-run")
        assert not (hall.root / "opt/zbroker").exists()
        plant.deploy()
        hall.run("zbroker --version")

        plant.edit(PROGRAM, "pause", "paws")
        output = plant.deploy(fails=True)
        assert "no attribute 'paws'" in output
        assert "--rollback" in output
        plant.deploy("--rollback")
        assert "pause" in installed.read_text()
        assert "no previous deployment" in plant.deploy("--rollback", fails=True)
        plant.edit(PROGRAM, "paws", "pause")

        installed.write_text("speed = 3\n")
        assert "-speed = 3" in plant.deploy(fails=True)
        installed.unlink()
        hall.run("install -m 600 /etc/hostname /etc/private")
        installed.symlink_to("/etc/private")
        assert "Permission denied" in plant.deploy("--yes", fails=True)
        installed.unlink()

        plant.edit("cluster.yaml", "\nnodes:\n", f"\nnodes:\n  store: {store.address}:5550\n")
        assert "cannot lose" in plant.deploy("--yes")
        assert installed.with_name("photo").exists()
        plant.run("zbroker cluster status --wait --key plant/store/cluster.key")

        plant.append("one.py", "import signal\nsignal.pause()\n")
        plant.append("cluster.yaml", "  one: {command: python3 one.py, key: cluster.key, one_of: [store, hall-1]}\n")
        plant.deploy()
        plant.edit("one.py", "pause", "paws")
        assert "no attribute 'paws'" in plant.deploy(fails=True)
        assert "pause" in installed.with_name("one.py").read_text()
        plant.edit("one.py", "paws", "pause")
        plant.deploy()

        store.lose_power()
        plant.append(PROGRAM, "# edited\n")
        assert "--node hall-1" in plant.deploy(fails=True)
        assert "not deployed: store" in plant.deploy("--node hall-1")

        monkeypatch.setenv("PATH", plant.variables["PATH"])
        hall.run("echo ada:right | chpasswd; sed -i s/NOPASSWD:/PASSWD:/ /etc/sudoers.d/ada")
        assert "sudo needs a password" in plant.deploy("--node hall-1", fails=True)
        session = Session(hall.address, "hall", None)
        try:
            session.log_in(["wrong"], lambda _: "right")
            session.call("lock")
            hall.run("sed -i s/PASSWD:/NOPASSWD:/ /etc/sudoers.d/ada")
            store.boot()
            assert "another deployment" in plant.deploy("--node store", fails=True)
        finally:
            session.close()
