"""An outbox that is parked, cloned or moved, in simulated time and on made-up hardware."""

from __future__ import annotations

import shutil

import pytest
from client.outbox.devices import Site, logged
from client.outbox.test_uploads import change_file, lose_reply, put_all

from zbroker.base.system import LINUX
from zbroker.base.system import identity as system
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.log import ProducerStates
from zbroker.protocol.batch import read_header

pytestmark = pytest.mark.skipif(not LINUX, reason="the hardware is made of Linux's files")
DAY = 86_400_000
SERIAL = "firmware/devicetree/base/serial-number"
WIRED, WIFI, OTHER = "b8:27:eb:00:00:01", "b8:27:eb:00:00:02", "b8:27:eb:00:00:03"
PERMANENT, RANDOM, SET = 0, 1, 3


@pytest.fixture
def site(tmp_path, boot):
    with Site(tmp_path) as site:
        yield site


@pytest.fixture
def boot(tmp_path, monkeypatch):
    """Gives a function that sets the hardware, and the file system that has the outbox."""
    sysfs, mounts = tmp_path / "sys", tmp_path / "mountinfo"
    monkeypatch.setattr(system, "SYSFS", sysfs)
    monkeypatch.setattr(system, "MOUNTS", mounts)

    def boot(serial=None, file_system="ext4", device="179:2", **adapters):
        shutil.rmtree(sysfs, ignore_errors=True)
        files = {} if serial is None else {SERIAL: f"{serial}\0"}
        for name, (address, kind) in adapters.items():
            facts = {"address": f"{address}\n", "addr_assign_type": f"{kind}\n", "device/uevent": ""}
            files |= {f"class/net/{name}/{fact}": text for fact, text in facts.items()}
        for name, text in files.items():
            (sysfs / name).parent.mkdir(parents=True, exist_ok=True)
            (sysfs / name).write_text(text)
        folder = str(tmp_path.resolve()).replace("t", r"\164")  # as the kernel escapes a space
        mounts.write_text(
            f"2 1 {device} / {folder} rw shared:1 - {file_system} /dev/card rw\n1 0 8:1 / / rw - xfs /dev/sda1 rw\n"
        )

    boot()
    return boot


def save_offline(site, *topics):
    device = site.start_device(offline=True)
    for topic in topics:
        put_all(device, [b"1"], topic=topic)
    device.cut_power()
    site.cluster.heal()


def replace_by_a_copy(site):
    shutil.copy(site.folder / "outbox.db", site.folder / "copy.db")
    (site.folder / "copy.db").replace(site.folder / "outbox.db")


def warnings_of_a_copy(caplog):
    return [line for line in logged(caplog) if "cloned card" in line]


# Parked ---


@pytest.mark.slow
def test_a_parked_outbox_is_recognised_beside_a_program_that_starts_often(tmp_path, boot, monkeypatch):
    monkeypatch.setattr(ProducerStates, "OUTBOXES_KEPT", 2)
    skipped, run_time = [0], Partition.run_time
    monkeypatch.setattr(Partition, "run_time", lambda partition: max(run_time(partition), skipped[0]))
    with Site(tmp_path, nodes=3, partitions=2, retention="forever") as site:
        van = site.start_device("van.db")
        lose_reply(site, van, [b"parked"], partition=1)
        van.cut_power()
        for start in range(6):
            skipped[0] = start * 60 * DAY
            cron = site.start_device("cron.db")
            for partition in [0] * start + [1, 1]:
                cron.put(b"cron", partition=partition)
                cron.drain()
            cron.close()
        for machine in site.cluster.up:
            machine.stop()
        site.cluster.run_until(lambda: not site.cluster.up, 60)
        site.cluster.form()
        van = site.start_device("van.db")
        van.drain()
        assert van.duplicates == 1
        assert site.values().count(b"parked") == 1


@pytest.mark.parametrize("is_cloned", [False, True])
def test_the_epochs_of_each_start_begin_alike_unless_the_outbox_is_a_clone(site, boot, is_cloned):
    epochs = []
    for serial in ("1", "2" if is_cloned else "1"):
        boot(serial)
        device = site.start_device()
        lose_reply(site, device, [b"1"])
        epochs.append(read_header(device.loop._topics["t"]._partitions[0].batches[0].data).producer_epoch)
        device.reply_loss = 0.0
        device.drain()
        device.close()
    assert (epochs[0] != epochs[1]) == is_cloned


# Cloned or moved ---


def test_a_copied_outbox_warns_once_and_uploads(site, caplog):
    save_offline(site, "t", "u")
    replace_by_a_copy(site)
    site.admin.create_topic("u")
    site.start_device(offline=True).cut_power()
    site.start_device().drain()
    (warning,) = warnings_of_a_copy(caplog)
    assert "has 2 records saved in another file" in warning
    assert all(f"`zbroker outbox {site.folder / 'outbox.db'} --drop {topic}`" in warning for topic in "tu")
    assert site.values() == site.values("u") == [b"1"]


@pytest.mark.parametrize(
    "boots",
    [
        [{"serial": "1"}, {"serial": "2"}],
        [{"eth0": (WIRED, PERMANENT)}, {"eth0": (OTHER, PERMANENT)}],
        [{"serial": "0", "eth0": (WIRED, PERMANENT)}, {"serial": "0", "eth0": (OTHER, PERMANENT)}],
        [{"serial": "1"}, {}, {"serial": "2"}],
    ],
    ids=["board", "adapter", "boards without serial numbers", "unreadable in between"],
)
def test_a_card_in_other_hardware_warns_once(site, boot, caplog, boots):
    for hardware in [*boots, boots[-1]]:
        boot(**hardware)
        save_offline(site, "t")
    (warning,) = warnings_of_a_copy(caplog)
    assert "saved on other hardware" in warning


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"serial": "1"}, {"serial": "1", "device": "179:34"}),
        ({"serial": "1"}, {}),
        ({"wlan0": (WIFI, SET)}, {"wlan0": (OTHER, SET)}),
        ({"wlan0": (WIFI, PERMANENT)}, {"wlan0": (OTHER, RANDOM)}),
        ({"eth0": ("02:00:00:00:00:01", PERMANENT)}, {"eth0": ("6e:00:00:00:00:02", PERMANENT)}),
        ({"eth0": (WIRED, PERMANENT)}, {"wlan0": (WIFI, PERMANENT), "can0": ("", PERMANENT)}),
        ({"eth0": (WIRED, PERMANENT)}, {"eth0": (OTHER, PERMANENT), "eth1": (WIRED, PERMANENT)}),
    ],
    ids=["device number", "rights", "set address", "random address", "boot loader", "late driver", "renamed adapter"],
)
def test_a_reboot_is_no_clone(site, boot, caplog, before, after):
    for hardware in (before, after, before):
        boot(**hardware)
        save_offline(site, "t")
    assert warnings_of_a_copy(caplog) == []


def test_a_new_inode_number_on_fat_is_no_clone(site, boot, caplog):
    boot(file_system="vfat")
    save_offline(site, "t")
    replace_by_a_copy(site)
    save_offline(site, "t")
    assert warnings_of_a_copy(caplog) == []


def test_the_clone_of_an_empty_outbox_is_silent(site, boot, caplog):
    site.start_device().close()
    replace_by_a_copy(site)
    for _ in range(2):
        save_offline(site, "t")
    assert warnings_of_a_copy(caplog) == []


def test_an_identity_that_cannot_be_read_costs_no_record(site, caplog):
    save_offline(site, "t")
    change_file(site.folder / "outbox.db", "update identity set data = x'c1'")
    site.start_device().drain()
    assert (site.values(), logged(caplog)) == ([b"1"], [])
