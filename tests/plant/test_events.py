"""One test for each event, with all parts running at once. What each part expects is in its class."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import threading
import time

import psutil
import pytest
from plant.outcomes import Event, Round
from plant.view import View
from released.releases import LAST, Release
from support.patience import PATIENCE
from support.segments import used_size_of_file

from zbroker import Producer, __version__
from zbroker.core.broker.health import late_drops
from zbroker.shared.mqtt.routes import GROUP as MQTT_GROUP
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.slow, pytest.mark.timeout(600)]

OUTAGE_S = 12
"""For how long the parts run without nodes: longer than the default 10 s of their timeouts and sessions."""
PAUSE_S = 1.2
BETWEEN_PAUSES_S = 4


def assert_no_false_alarm(plant):
    codes = {finding.code for finding in plant.admin.cluster().findings}
    assert not codes & {
        "clocks_differ",
        "outbox_clock_differs",
        "app_drops_late",
        "service_waiting",
        "mqtt_not_serving",
        "view_failing",
    }


def has_members(plant):
    """Returns whether a part is in a group. The nodes' MQTT servers are no parts."""
    return any(group.members for group in plant.admin.groups() if group.name != MQTT_GROUP)


def cut_power(plant):
    plant.feed(Round.IN_FLIGHT, count=40)
    plant.signal_parts(signal.SIGSTOP)
    plant.kill_nodes()
    plant.kill_parts()


def shorten_logs(node):
    """Cuts off the second half of every log of a node, as the repair of a file system may."""
    for file in node.data.glob("topics/*/*/*.log"):
        os.truncate(file, used_size_of_file(file) // 2)


def start_parts_without_nodes(plant, event):
    plant.start_parts()
    for part in plant.parts:
        part.wait_until_listening()
    plant.feed(Round.MEANWHILE, plant.writers)
    time.sleep(OUTAGE_S)
    plant.wait_for_stops(event)


def take_image(plant, node):
    """Returns a copy of a node's folder, for which the node was stopped."""
    assert node.stop(PATIENCE) == 0
    image = shutil.copytree(node.data, plant.folder / "image")
    plant.start_nodes()
    return image


def put_back(image, node):
    shutil.rmtree(node.data)
    shutil.copytree(image, node.data)


def let_days_pass(plant, calendar, days):
    """Returns when a record that lasts for a week is gone."""
    admin = plant.admin
    admin.create_topic("week", retention="7d")
    with Producer(plant.servers, key=plant.key) as producer:
        producer.send("week", b"").result()
    (plant.folder / "next").write_text(str(days))
    (plant.folder / "next").replace(calendar)
    wait_for(lambda: admin.describe_topic("week").partitions[0].start_offset == 1, PATIENCE, "retention")


@contextlib.contextmanager
def pausing(plant):
    """Stops all nodes with their gateways and servers for a moment, then all parts, and so on."""
    nodes = [psutil.Process(node.pid) for node in plant.nodes]
    nodes += [child for node in nodes for child in node.children()]
    parts = [psutil.Process(part.process.pid) for part in plant.parts]
    ended = threading.Event()

    def send(processes, number):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):  # the plant's checks report a part that has ended
                process.send_signal(number)

    def pause_in_turn():
        for processes in itertools.cycle((nodes, parts)):
            send(processes, signal.SIGSTOP)
            time.sleep(PAUSE_S)
            send(processes, signal.SIGCONT)
            if ended.wait(BETWEEN_PAUSES_S):
                return

    thread = threading.Thread(target=pause_in_turn)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.mark.long
def test_an_undisturbed_plant_raises_no_false_alarm(plant):
    plant.open()
    end = time.monotonic() + late_drops.DROPS * late_drops.APART_MS / 1000
    while time.monotonic() < end:
        plant.probe()
        assert_no_false_alarm(plant)


@pytest.mark.long
def test_all_power_is_lost_and_one_disk_is_damaged(plant):
    plant.open()

    cut_power(plant)
    damaged = plant.nodes[0]
    shorten_logs(damaged)
    start_parts_without_nodes(plant, Event.POWER_CUT)
    for node in (damaged, plant.nodes[1]):
        plant.spawn(node)
    damaged.wait_until_serving(PATIENCE)
    plant.start_nodes()
    plant.recover(Event.POWER_CUT)
    plant.run(Round.AFTER)

    cut_power(plant)
    damaged = plant.nodes[2]
    shorten_logs(damaged)
    for node in plant.nodes[:2]:
        plant.spawn(node)
    plant.nodes[0].wait_until_serving(PATIENCE)
    plant.start_nodes()
    plant.start_parts()
    plant.probe()
    plant.check(Event.POWER_CUT)


@pytest.mark.long
def test_all_disks_fail_to_read_at_a_start(plant):
    failing = plant.folder / "failing"
    plant.variables["PLANT_READ_ERRORS"] = str(failing)
    plant.open()
    cut_power(plant)
    failing.touch()
    for node in plant.nodes:
        plant.spawn(node)
    wait_for(lambda: all("fails to read" in node.said() for node in plant.nodes), PATIENCE, "the read errors")
    failing.unlink()
    plant.start_nodes()
    plant.start_parts()
    plant.recover(Event.READ_ERROR)
    plant.check(Event.READ_ERROR)
    assert not [finding for finding in plant.admin.cluster().findings if finding.code.endswith("_damaged")]


@pytest.mark.long
def test_the_nodes_are_destroyed_and_restored(plant):
    plant.kafka_session_s = 10  # it has to end in the outage, or the consumer keeps a position that the backup lacks
    plant.open()
    plant.zbroker("backup", plant.folder / "saved")
    plant.run(Round.UNSAVED)
    plant.kill_nodes()
    for node in plant.nodes:
        shutil.rmtree(node.data)
    plant.feed(Round.MEANWHILE, plant.writers)
    time.sleep(OUTAGE_S)
    plant.start_nodes()
    plant.zbroker("restore", plant.folder / "saved")
    plant.feed(Round.MEANWHILE, plant.readers, count=40)
    plant.recover(Event.RESTORE)
    plant.run(Round.AFTER)

    plant.stop_parts()  # a part that has run through the restore may lose its place only now
    plant.start_parts()
    plant.probe()
    plant.check(Event.RESTORE)


def test_one_machine_comes_back_from_last_weeks_image(plant):
    plant.open()
    assert_no_false_alarm(plant)
    node = plant.nodes[0]
    image = take_image(plant, node)
    plant.run(Round.UNSAVED)
    node.kill()
    put_back(image, node)
    plant.spawn(node)
    plant.run(Round.MEANWHILE)
    wait_for(lambda: not node.running, PATIENCE, "the node to refuse its folder")
    assert "is an older copy" in node.said()
    assert f"`zbroker cluster replace-voter {node.name}`" in node.said()
    shutil.rmtree(node.data)
    plant.spawn(node)
    # Until the controller has heard the new folder, it may take the node to be up on its old one.
    wait_for(lambda: "replace-voter" in node.said(), PATIENCE, "the node to ask for its vote")
    plant.zbroker("cluster", "replace-voter", node.name)
    plant.start_nodes()
    plant.recover(Event.NODE_IMAGE)
    plant.check(Event.NODE_IMAGE)


@pytest.mark.parametrize("nodes", [1])
@pytest.mark.long
def test_a_whole_site_of_one_node_comes_back_from_an_image(plant):
    plant.open()
    (node,) = plant.nodes
    image = take_image(plant, node)
    plant.run(Round.UNSAVED)
    plant.stop_parts()
    plant.kill_nodes()
    put_back(image, node)
    plant.start_nodes()
    plant.feed(Round.MEANWHILE, count=40)  # more than were lost, so that every old position is in the log again
    plant.start_parts()
    plant.recover(Event.SITE_IMAGE)
    plant.check(Event.SITE_IMAGE)


@pytest.mark.long
def test_all_nodes_come_back_from_images_under_running_parts(plant):
    plant.open()
    plant.kill_nodes()
    images = [shutil.copytree(node.data, plant.folder / f"image-{node.name}") for node in plant.nodes]
    plant.start_nodes()
    plant.run(Round.UNSAVED)
    # Sleepers never see the logs while these are short. For a sleeping app, chance would decide whether it stops.
    sleepers = [part for part in plant.parts if part.name != "app"]
    for part in sleepers:
        part.send_signal(signal.SIGSTOP)
    plant.kill_nodes()
    for image, node in zip(images, plant.nodes, strict=True):
        put_back(image, node)
    plant.start_nodes()
    plant.feed(Round.MEANWHILE, plant.readers, count=40)
    wait_for(lambda: not has_members(plant), PATIENCE, "all sessions to end")
    plant.signal_parts(signal.SIGCONT)
    plant.recover(Event.ALL_IMAGES)
    plant.check(Event.ALL_IMAGES)


@pytest.mark.long
def test_each_topic_is_deleted_and_created_again(plant):
    plant.open()
    for part in plant.parts:
        part.send_signal(signal.SIGSTOP)  # or chance would decide whether the part sees its topic missing
        part.recreate_topic()
        plant.feed(Round.MEANWHILE, [part], count=40)
        part.send_signal(signal.SIGCONT)
    plant.recover(Event.NEW_TOPIC)
    plant.check(Event.NEW_TOPIC)


@pytest.mark.long
def test_each_topic_gets_more_partitions(plant):
    plant.open()
    plant.partitions = 4
    for part in plant.parts:
        plant.admin.alter_topic(part.name, partitions=plant.partitions)
        plant.feed(Round.MEANWHILE, [part])
    plant.recover(Event.MORE_PARTITIONS)
    plant.check(Event.MORE_PARTITIONS)


@pytest.mark.parametrize(("days", "event"), [(10, Event.AWAY_10_DAYS), (60, Event.AWAY_60_DAYS)], ids=["10", "60"])
@pytest.mark.long
def test_the_parts_are_away_for_days(plant, days, event):
    calendar = plant.folder / "days"
    calendar.write_text("0")
    plant.variables["PLANT_DAYS"] = str(calendar)
    plant.open()
    plant.stop_parts()
    plant.feed(Round.EARLY)
    let_days_pass(plant, calendar, days)
    for part in plant.parts:
        part.let_days_pass(days)
    plant.feed(Round.MEANWHILE)
    plant.start_parts()
    plant.recover(event)
    plant.check(event)


@pytest.mark.long
def test_all_machines_boot_in_1970(plant):
    plant.open()
    cut_power(plant)
    plant.variables["PLANT_CLOCK_BEHIND"] = str(int(time.time()) - 20)
    start_parts_without_nodes(plant, Event.CLOCKS_AT_1970)
    plant.start_nodes()
    plant.recover(Event.CLOCKS_AT_1970)
    plant.check(Event.CLOCKS_AT_1970)


@pytest.mark.long
def test_each_part_has_a_link_of_one_megabit(plant):
    links = plant.slow_down_links(1_000_000)
    plant.open()
    count = 48
    size = 32_000  # together they take longer than the 10 s for which clients wait for an answer
    plant.run(Round.MEANWHILE, count=count, size=size)
    plant.check(Event.SLOW_LINK)
    assert [part.name for part, link in links.items() if link.up.carried + link.down.carried < count * size] == []


@pytest.mark.long
def test_every_part_advances_on_every_partition_of_slow_machines(plant):
    slow = plant.folder / "slow"
    plant.variables["PLANT_SLOW_FLUSHES"] = str(slow)
    plant.kafka_commit_s = 5  # librdkafka's default
    plant.open()
    slow.touch()
    began = time.monotonic()
    plant.admin.create_topic("flushed")
    assert time.monotonic() - began >= PAUSE_S, "the flushes are not slow"
    with pausing(plant):
        plant.run(Round.MEANWHILE)
        plant.run(Round.MEANWHILE)  # a time limit that has expired in the first round may only stop the second
    slow.unlink()
    plant.check(Event.SLOW_MACHINE)


@pytest.mark.parametrize("kinds", [[View]], ids=["view"])
@pytest.mark.long
def test_a_views_worker_hangs(plant):
    def is_reported():
        finding = (View.outcome(Event.HUNG_WORKER).finding, View.table)
        return finding in {(one.code, one.subject) for one in plant.admin.cluster().findings if one.unhealthy}

    plant.open()
    plant.signal_parts(signal.SIGSTOP)
    plant.feed(Round.MEANWHILE)
    wait_for(is_reported, PATIENCE, "the finding")
    plant.signal_parts(signal.SIGCONT)
    wait_for(lambda: not is_reported(), PATIENCE, "the end of the finding")
    plant.check(Event.HUNG_WORKER)


def feed_small_batches(plant, round_, parts):
    for _ in range(60):
        plant.feed(round_, parts, count=plant.partitions)


def pack_behind_the_readers(plant):
    """Finishes the upgrade, and waits until the nodes have packed a backlog of each reader whose group has offsets."""
    admin = plant.admin
    topics = {topic.name: admin.describe_topic(topic.name) for topic in admin.topics()}
    groups = {group.name for group in admin.groups()}
    readers = [part for part in plant.readers if part.name in groups]
    feed_small_batches(plant, Round.MEANWHILE, readers)
    for part in plant.parts:
        if part.name in topics:
            admin.alter_topic(part.name, segment_age="1s")
    plant.zbroker("cluster", "finish-upgrade")
    for node, part in itertools.product(plant.nodes, readers):
        folder = node.data / "topics" / topics[part.name].id
        wait_for(lambda folder=folder: any(folder.rglob("*.pack")), PATIENCE, f"packs of {part.name}")


@pytest.mark.long
def test_nodes_and_then_parts_are_upgraded_from_the_last_release(plant, tmp_path_factory):
    release = Release(LAST, tmp_path_factory.mktemp("release"))
    version = release.python("-c", "import zbroker; print(zbroker.__version__)").stdout.strip()
    plant.run_code_in(release.folder)
    plant.open()
    assert all(f"zbroker {version}: starting" in node.said() for node in plant.nodes)
    feed_small_batches(plant, Round.BEFORE, plant.parts)
    plant.run_code_in(None)
    for node in plant.nodes:
        plant.feed(Round.MEANWHILE)
        assert node.stop(PATIENCE) == 0
        plant.feed(Round.MEANWHILE)
        plant.start_nodes()
        assert f"zbroker {__version__}: starting" in node.said()
    plant.run(Round.MEANWHILE)
    plant.stop_parts()
    pack_behind_the_readers(plant)
    plant.start_parts()
    plant.recover(Event.UPGRADE)
    plant.check(Event.UPGRADE)
