"""`zbroker cluster deploy` takes over a plant that was installed by hand, by the guide of an older release.

Its nodes run the last release, since older ones cannot be upgraded one by one.
"""

import re
import shutil

import pytest
from support.bridges import row_count
from support.patience import PATIENCE
from support.plant_machines import EXTRAS, LAST_RELEASE, MACHINES, OLD_RELEASE, fresh_plant
from support.systemd import ROOT, debian_image, released, wheels

from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.keyless("`cluster init` makes the key"), pytest.mark.timeout(3600)]

UPDATE_UNIT = r"""
sudo sed -i '/^\[Service\]/a Type=notify' /etc/systemd/system/zbroker-{0}.service
sudo systemctl daemon-reload && sudo systemctl restart zbroker-{0}
"""
"""The upgrade step for a unit from before 0.7, without which a node cannot confirm a reload."""


def install_by_hand(plant, checkout):
    install, init, status, topics, users, files, services, copy, _ = plant.blocks(checkout / "docs/plant.md")
    plant.variables["PYTHONPATH"] = str(checkout)
    plant.use_example_of(checkout)
    for name, machine in plant.machines.items():
        shutil.copytree(released(LAST_RELEASE, EXTRAS) / "wheels", machine.root / "home/ada/wheels")
        plant.run_on(name, install.replace("'.[", "--quiet --no-index --find-links wheels 'zbroker["))
    here, *on_machines, _ = re.split(r"(?m)^# (?:On |Here again).*", plant.run(init))
    plant.run(here)
    for name, script in zip(MACHINES, on_machines, strict=True):
        plant.run_on(name, script)
        plant.run_on(name, UPDATE_UNIT.format(name))
    for script in (status, topics, users, files):
        plant.run(script)
    plant.append("cluster.yaml", services)
    # The `config check` of that release fails in a private home folder.
    copy = copy.replace("sudo -u zbroker", "cd / && sudo -u zbroker")
    for name, machine in plant.machines.items():
        plant.run(f"scp -rp plant/shared {machine.address}:")
        plant.run_on(name, copy.replace("hall", name))
    plant.variables["PYTHONPATH"] = str(ROOT)
    plant.wait_for_subscription()
    wait_for(lambda: row_count(plant.postgres.url, "readings"), PATIENCE, "the first row")


def stored(plant):
    return {(each.partition, each.offset, bytes(each.value)) for each in plant.records("readings")}


def bring_back_on_new_machines(plant):
    records = stored(plant)
    plant.run("zbroker backup saved")
    for name in MACHINES:
        plant.put_new_machine(name)
    plant.deploy()
    plant.run("zbroker restore saved")
    assert records <= stored(plant)
    with plant.sensors_writing():
        plant.assert_alarm_limit(240)


def test_a_plant_that_was_installed_by_hand_keeps_its_records_and_its_state(tmp_path):
    debian_image()
    checkout = released(OLD_RELEASE, EXTRAS)
    new_wheels = wheels(tmp_path / "wheels", extras=EXTRAS)
    with fresh_plant(tmp_path) as plant:
        install_by_hand(plant, checkout)
        with plant.sensors_writing():
            plant.publish("kiln", 301, 302)
            plant.assert_alarm_limit(240)
            records = stored(plant)
            plant.use_wheels(new_wheels)

            with plant.without_the_app():
                plant.deploy("--yes")
            plant.deploy("--rollback")
            for name, pid in plant.node_pids().items():
                assert "/opt/zbroker/.venv/" in plant.machines[name].run(f"cat /proc/{pid}/cmdline").stdout
            plant.deploy()

            assert records <= stored(plant)
            plant.publish("kiln", 303)
            wait_for(lambda: len(plant.records("alarms")) > 30, 3 * PATIENCE, "the alarm for the third hot reading")
            assert len(plant.records("alarms")) == 31
            assert "Nothing to do" in plant.deploy()
            plant.run("zbroker cluster finish-upgrade")
            plant.run("zbroker service stop web && zbroker service start web")
            with plant.admin() as admin:
                wait_for(lambda: not any("differ" in each.code for each in admin.cluster().findings), PATIENCE)
        bring_back_on_new_machines(plant)
