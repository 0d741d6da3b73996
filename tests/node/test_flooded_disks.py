"""A flood on small ext4 file systems, one for each node."""

import contextlib
import os
import shutil

import pytest
from support.loop_disk import LoopDisk
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer, QueueWorker, ZBrokerError
from zbroker.testing.nodes import ClusterProcesses, wait_for

MIB = 1 << 20


@contextlib.contextmanager
def on_own_disks(folder, sizes_mib):
    with contextlib.ExitStack() as stack:
        cluster = ClusterProcesses(folder, len(sizes_mib))
        for node, size in zip(cluster.nodes.values(), sizes_mib, strict=True):
            disk = stack.enter_context(LoopDisk(node.data.parent, size * MIB, "defaults"))
            (disk.folder / "data").mkdir()
            node.data.symlink_to(disk.folder / "data")
        stack.enter_context(cluster)
        yield cluster.start(PATIENCE)


def refusals(admin):
    return [finding for finding in admin.cluster().findings if finding.code == "disk_full"]


def flood(cluster):
    """Sends as fast as the cluster takes records, until it refuses some for seconds. Returns the stored offsets."""
    offsets, picture = [], os.urandom(MIB // 4)
    with Producer(cluster.servers, delivery_timeout=5) as producer:
        while len(offsets) < 2000:
            is_refused = False
            for delivery in [producer.send("camera", picture, None, number % 2) for number in range(32)]:
                try:
                    offsets.append(delivery.result(PATIENCE).offset)
                except ZBrokerError:
                    is_refused = True
            if is_refused:
                return offsets
    raise AssertionError("the flood was not stopped")


@pytest.mark.slow
@pytest.mark.parametrize("sizes_mib", [[128], [128, 128, 128], [256, 128, 128]], ids=["one", "three", "unequal"])
def test_other_topics_commits_and_jobs_go_on_beside_a_flood_and_the_named_command_ends_it(tmp_path, sizes_mib):
    with on_own_disks(tmp_path, sizes_mib) as cluster, Admin(cluster.servers, timeout=PATIENCE) as admin:
        admin.create_topic("camera", partitions=2)
        admin.create_topic("sales")
        stored = len(flood(cluster))
        assert stored * MIB // 4 > 40 * MIB

        with Producer(cluster.servers) as producer:
            for _ in range(50):
                producer.send("sales", os.urandom(5000)).result(PATIENCE)
        with Consumer(cluster.servers, "sales", group="books", until_end=True) as consumer:
            assert sum(1 for _ in consumer) == 50
        assert [each.offset for each in admin.describe_group("books").offsets] == [50]
        with QueueWorker(cluster.servers, "sales", queue="receipts") as worker:
            worker.run(lambda _: None, until_empty=True)
        queue = admin.describe_queue("receipts")
        assert (queue.waiting, queue.leased, queue.delayed) == (0, 0, 0)

        finding = wait_for(lambda: refusals(admin), PATIENCE, "the finding")[0]
        assert finding.subject.startswith("camera@")
        assert sum(admin.offsets("camera").values()) >= stored
        assert set(admin.offsets("camera", "earliest").values()) == {0}

        command, _, size = finding.command.rpartition("=")
        assert command == "zbroker topic alter camera --set retention_size"
        free = {node: shutil.disk_usage(node.data).free for node in cluster.nodes.values()}
        admin.alter_topic("camera", retention_size=size)
        for node, before in free.items():
            wait_for(lambda: shutil.disk_usage(node.data).free > before + 10 * MIB, PATIENCE, "room")  # noqa: B023
        with Producer(cluster.servers) as producer:
            producer.send("camera", b"after").result(PATIENCE)
        wait_for(lambda: not refusals(admin), PATIENCE, "the finding's end")
