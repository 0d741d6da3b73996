"""The life of a plant under `zbroker cluster deploy`, on machines with a real systemd and a real sshd."""

import re

import pytest
from support.bridges import query, row_count
from support.devices import device_writing
from support.patience import PATIENCE
from support.plant_machines import EXTRAS, LAST_RELEASE, MACHINES, fresh_plant
from support.systemd import ROOT, debian_image, released, wheels

from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.keyless("`cluster init` makes the key"), pytest.mark.timeout(3600)]

GUIDE = ROOT / "docs/guides/plant.md"


@pytest.fixture(scope="module")
def new_wheels(tmp_path_factory):
    debian_image()
    return wheels(tmp_path_factory.mktemp("wheels"), extras=EXTRAS)


def commands(script):
    return re.split(r"\n|&&|;|\|", script.strip())


def install(plant, packages):
    describe, services, deploy, check, *_ = plant.blocks(GUIDE)
    typed = describe + deploy + check
    assert len(commands(describe + deploy)) <= 6
    assert not re.search(r"\b(ssh|scp|sudo)\b", typed)
    plant.run(describe)
    plant.append("cluster.yaml", services)
    plant.use_wheels(packages)
    output = plant.run(deploy)
    assert output.count("sending a test message") == 1
    assert "warning" not in output
    export, password, publish, select = check.splitlines()
    plant.run(export)
    plant.login = ("sensors", plant.run(f"{password}\necho $PASSWORD").strip())
    plant.publish("first", 20)
    plant.run(f"PASSWORD={plant.login[1]}\n{publish}")
    wait_for(lambda: row_count(plant.postgres.url, "readings"), PATIENCE, "the table")
    wait_for(lambda: query(plant.postgres.url, "select 1 from readings where celsius = 181.5"), PATIENCE, "the row")
    assert "181.5" in plant.run(select)


def edit_the_app(plant):
    nodes = plant.node_pids()
    plant.edit("ovens.py", "240.0", "200.0")
    (command,) = commands(plant.blocks(GUIDE)[4])
    plant.run(command)
    plant.assert_alarm_limit(200)
    assert plant.node_pids() == nodes


def is_refused(plant, file, old, new, reason):
    before = plant.installed(file), plant.node_pids()
    plant.edit(file, old, new)
    assert reason in plant.deploy(fails=True)
    assert (plant.installed(file), plant.node_pids()) == before
    plant.edit(file, new, old)


def break_an_entry(plant):
    is_refused(plant, "cluster.yaml", "--table readings", "--tabel readings", "--tabel")


def roll_back(plant):
    plant.deploy("--rollback")
    plant.assert_alarm_limit(240)
    plant.edit("ovens.py", "200.0", "240.0")
    assert plant.installed("ovens.py") == {(plant.shared / "ovens.py").read_text()}


def upgrade(plant, packages):
    plant.use_wheels(packages)
    plant.deploy()
    plant.run("zbroker cluster finish-upgrade")
    plant.run("zbroker service stop web && zbroker service start web")


def break_the_app(plant):
    is_refused(plant, "ovens.py", 'tumbling("1m"', 'tumbling("2m"', "its state would be misread")
    plant.assert_alarm_limit(240)


def rotate_the_key(plant):
    before = plant.installed("cluster.key")
    (steps,) = [block for block in plant.blocks(ROOT / "docs/guides/rotate-keys.md") if "key promote" in block]
    for line in steps.splitlines():
        plant.run(line)
    assert before != plant.installed("cluster.key") == {(plant.shared / "cluster.key").read_text()}
    assert plant.installed("cluster.key") == {
        (plant.home / "plant" / name / "cluster.key").read_text() for name in MACHINES
    }


def replace_a_machine(plant):
    plant.put_new_machine("store")
    assert "zbroker cluster replace-voter store" in plant.deploy()
    plant.run("zbroker cluster replace-voter store")
    plant.run("zbroker cluster status --wait")


def kill_a_deployment(plant):
    plant.edit("ovens.py", "240.0", "220.0")
    with plant.started("PYTHONUNBUFFERED=1 zbroker cluster deploy plant") as shell:
        switches = (line for line in shell.stdout if "switching " in line)
        next(switches)
        next(switches)
    assert len(plant.installed("ovens.py")) == 2
    plant.wait_for_readings()
    plant.deploy()
    plant.assert_alarm_limit(220)


def test_the_guide_leads_to_the_first_row(tmp_path, new_wheels):
    with fresh_plant(tmp_path) as plant:
        install(plant, new_wheels)
        assert "Nothing to do" in plant.deploy()


def add_a_device(plant):
    with (plant.home / "plant/resources.yaml").open("a") as file:
        file.write("  oven-7: {write: [readings]}\n")
    assert "wrote plant/keys/oven-7.key" in plant.deploy()
    assert not any(list((each.root / "var/lib/zbroker").rglob("oven-7.key")) for each in plant.machines.values())
    return plant.home / "plant/keys/oven-7.key"


def findings(plant):
    with plant.admin() as admin:
        return {each.code for each in admin.cluster().findings}


def misspell_a_field(plant):
    plant.edit("ovens.py", "reading.celsius <=", "reading.celcius <=")
    output = plant.deploy(fails=True)
    assert "does not do its job" in output
    assert "--rollback" in output
    if "is stopped on" in output:
        wait_for(lambda: "app_not_running" in findings(plant), PATIENCE, "the finding about the stopped workers")
    plant.deploy("--rollback")
    plant.edit("ovens.py", "reading.celcius <=", "reading.celsius <=")
    wait_for(lambda: not findings(plant) & {"app_failing", "app_not_running"}, PATIENCE, "the end of the findings")


def mistype_the_notification_url(plant):
    plant.edit("keys/notify.env", "syslog://", "json://127.0.0.1:9")
    output = plant.deploy(fails=True)
    assert "The test message has failed" in output
    assert "Nothing has changed" in output
    plant.edit("keys/notify.env", "json://127.0.0.1:9", "syslog://")


def change_the_python(plant):
    plant.machines["store"].run("cd /opt/zbroker/envs/*/lib && mv python3.11 python3.10")
    assert "install the packages again" in plant.deploy()


def change_an_address(plant):
    old = plant.machines["office"].address
    plant.edit("cluster.yaml", old, plant.give_new_address("office"))
    wait_for(lambda: "node_down" in findings(plant), PATIENCE, "the loss of the node")
    assert re.findall(r"switching (\w+)", plant.deploy())[0] == "office"


def test_deploying_again_puts_a_plant_right(tmp_path, new_wheels):
    with fresh_plant(tmp_path) as plant:
        install(plant, new_wheels)
        with plant.sensors_writing():
            misspell_a_field(plant)
            edit_the_app(plant)
            change_the_python(plant)
            change_an_address(plant)
        assert "Nothing to do" in plant.deploy()
        plant.run("zbroker cluster status --wait")


def test_two_commands_bring_a_plant_back_while_its_devices_write(tmp_path, new_wheels):
    (steps,) = re.findall(
        r"```sh\n(zbroker cluster deploy.*?)```", (ROOT / "docs/guides/backup.md").read_text(), re.DOTALL
    )
    with fresh_plant(tmp_path) as plant:
        install(plant, new_wheels)
        mistype_the_notification_url(plant)
        key = add_a_device(plant)
        with plant.admin() as admin:
            users = admin.users()
        with device_writing(None, key) as stored:
            wait_for(lambda: stored, PATIENCE, "the device's first record")
            records = {(each.partition, each.offset, bytes(each.value)) for each in plant.records("readings")}
            plant.run("zbroker backup saved")
            for name in MACHINES:
                plant.put_new_machine(name)
            deploy, restore = commands(steps.replace("/mnt/nas/plant", "saved"))
            assert "zbroker restore DIR" in plant.run(deploy)
            count = len(stored)
            plant.run(restore)
            wait_for(lambda: len(stored) > count, 3 * PATIENCE, "the device's return")
        assert records < {(each.partition, each.offset, bytes(each.value)) for each in plant.records("readings")}
        with plant.admin() as admin:
            assert admin.users() == users
        with plant.sensors_writing():
            plant.assert_alarm_limit(240)
        assert "Nothing to do" in plant.deploy()


def test_the_last_release_is_upgraded_and_rolled_back_without_touching_its_code(tmp_path, new_wheels):
    """A running node imports some modules at their first use, so new code must go to another place."""
    checkout = released(LAST_RELEASE, EXTRAS)

    def installed_code():
        machines = plant.machines.values()
        files = [file for each in machines for file in each.root.glob("opt/zbroker/envs/*/lib/*/*/zbroker/**/*.py")]
        return {(file, file.stat().st_ctime_ns) for file in files}

    with fresh_plant(tmp_path) as plant:
        plant.use_example_of(checkout)
        plant.variables["PYTHONPATH"] = str(checkout)
        install(plant, checkout / "wheels")
        old_code = installed_code()
        assert old_code
        plant.variables["PYTHONPATH"] = str(ROOT)
        assert "Nothing to do" in plant.deploy()
        plant.use_wheels(new_wheels)
        plant.deploy()
        assert old_code < installed_code()
        assert all(
            "Type=notify" in each.run(f"systemctl cat zbroker-{name}").stdout for name, each in plant.machines.items()
        )
        plant.assert_alarm_limit(240)
        assert "return to zbroker 0.28.0" in plant.deploy("--rollback")
        plant.assert_alarm_limit(240)


def test_every_reading_reaches_the_database_through_the_life_of_a_plant(tmp_path, new_wheels):
    checkout = released(LAST_RELEASE, EXTRAS)
    with fresh_plant(tmp_path) as plant:
        plant.use_example_of(checkout)
        install(plant, checkout / "wheels")
        with plant.sensors_writing():
            edit_the_app(plant)
            break_an_entry(plant)
            roll_back(plant)
            upgrade(plant, new_wheels)
            break_the_app(plant)
            rotate_the_key(plant)
            replace_a_machine(plant)
            kill_a_deployment(plant)
            assert "Nothing to do" in plant.deploy()
            plant.run("zbroker cluster status --wait")
