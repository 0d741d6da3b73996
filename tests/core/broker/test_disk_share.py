"""Who gets the last of a disk."""

from types import SimpleNamespace

import pytest

from zbroker.core.broker.partitions.disk_share import DiskShare, Measurement

MIB = 1 << 20
SIZE = 20_000 * MIB
SHARED = SIZE // 20


class Disk:
    """A disk with logs that are named TOPIC or TOPIC/NUMBER."""

    def __init__(self, free, size=SIZE):
        self.free, self.size, self.logs = free, size, {}
        self.restart()

    def restart(self, baselines=None):
        self.share = DiskShare(lambda: ((folder.partition("/")[0], log) for folder, log in self.logs.items()))
        self.measure()
        if baselines:
            self.share.restore(baselines)

    def measure(self):
        self.share.measure(Measurement(self.free, self.size, self.share.written()))

    def change(self, folder, size):
        if folder not in self.logs:
            self.logs[folder] = SimpleNamespace(folder=folder, state="open", stored_size=0, pending_bytes=0)
            self.share.on_opened(self.logs[folder])
        self.logs[folder].stored_size += size
        self.free -= size

    def write(self, folder, size=MIB):
        topic = folder.partition("/")[0]
        if self.share.refuses(topic):
            return False
        self.change(folder, size)
        self.share.take(topic, self.logs[folder], size)
        return True

    def flood(self, topic, partitions=1, measures=True):
        count = 0
        while self.write(f"{topic}/{count % partitions}"):
            count += 1
            if measures and count % 50 == 0:
                self.measure()
        return count


@pytest.mark.parametrize("partitions", [1, 100])
@pytest.mark.parametrize("measures", [True, False], ids=["slow", "between two measurements"])
def test_a_flood_stops_halfway_through_the_last_twentieth_and_others_go_on(partitions, measures):
    disk = Disk(2 * SHARED)
    disk.change("years", 900 * MIB)
    disk.measure()
    disk.flood("camera", partitions, measures)
    assert disk.free == pytest.approx(SHARED / 2, rel=0.02)
    assert all(disk.write("years") for _ in range(100))
    assert disk.share.refused == {"camera"}


def test_bytes_that_wait_for_the_disk_are_not_free():
    disk = Disk(2 * SHARED)
    disk.change("camera", 0)
    disk.logs["camera"].pending_bytes = 30 * MIB
    disk.share.take("camera", disk.logs["camera"], 30 * MIB)
    disk.measure()
    assert disk.share.free == 2 * SHARED - 30 * MIB


def test_a_disk_that_others_have_nearly_filled_still_takes_small_writers():
    disk = Disk(SHARED // 10)
    assert all(disk.write("sales", 1000) for _ in range(1000))


def test_many_floods_leave_the_clusters_own_topics_their_room():
    disk = Disk(SHARED)
    for number in range(20):
        disk.flood(f"camera{number}")
    assert disk.share.is_used_up
    assert disk.free == 16 * MIB
    topics = ["__groups", "__queues", "zbroker.notify.plant", "_streams.app.table", "sales"]
    assert [disk.write(topic) for topic in topics] == [True, True, True, False, False]


def test_neither_a_restart_nor_a_temporary_file_renews_a_share():
    disk = Disk(SHARED - 1)
    disk.flood("camera")
    disk.restart(disk.share.baselines)
    assert disk.flood("camera") == 0
    disk.free += 20 * MIB
    disk.measure()
    assert disk.flood("camera") == 0
    assert disk.write("sales")


def test_a_log_that_opens_late_has_not_grown():
    disk = Disk(SHARED // 2)
    log = disk.logs["years"] = SimpleNamespace(folder="years", state="opening", stored_size=0, pending_bytes=0)
    disk.measure()
    log.state, log.stored_size = "open", 10 * SHARED
    disk.share.on_opened(log)
    disk.measure()
    assert disk.write("years")


@pytest.mark.parametrize("folder", ["camera/0", "another"])
def test_freed_space_lets_the_flood_go_on(folder):
    disk = Disk(SHARED)
    disk.change("another", 0)
    disk.flood("camera")
    disk.change(folder, -200 * MIB)
    disk.measure()
    assert not disk.share.refused
    assert disk.flood("camera") >= 100


def test_a_disk_with_room_again_forgets_the_shares():
    disk = Disk(SHARED)
    disk.flood("camera")
    saved = disk.share.baselines
    disk.free = 2 * SHARED
    disk.restart(saved)
    assert disk.share.baselines is None


def test_a_follower_stops_after_a_leader_would_and_goes_on_when_a_leader_would():
    disk = Disk(SHARED - 1)
    disk.flood("camera")
    while not disk.share.refuses_copy("camera", False):
        disk.change("camera/0", MIB)
        disk.share.take("camera", disk.logs["camera/0"], MIB)
    assert disk.free == pytest.approx(SHARED / 4, rel=0.06)
    for freed, refuses in ((100, True), (300, False)):
        disk.change("camera/0", -freed * MIB)
        disk.measure()
        assert disk.share.refuses_copy("camera", True) is refuses
