"""A running worker whose cluster is replaced by an empty one."""

from __future__ import annotations

import shutil

import pytest
from support.patience import PATIENCE

from zbroker import Admin, Producer, QueueWorker, UnknownQueue
from zbroker.backup import backup, restore
from zbroker.testing.nodes import running_node, wait_for


def test_a_worker_waits_for_the_restore_and_ends_when_the_restored_queue_is_deleted(tmp_path):
    with running_node(tmp_path / "node") as node, QueueWorker(node.servers, "mail", queue="mail") as worker:
        with Admin(node.servers, PATIENCE) as admin, Producer(node.servers) as producer:
            admin.create_topic("mail", partitions=1)
            for value in (b"finished", b"in hand", b"waiting"):
                producer.send("mail", value).result(PATIENCE)
        worker.take(PATIENCE)[0].ack()
        worker.flush(PATIENCE)
        (in_hand,) = worker.take(PATIENCE)
        backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
        node.kill()
        shutil.rmtree(node.data)
        node.start(PATIENCE)

        wait_for(lambda: worker.take(0) or "is a new one" in worker._loop.trouble(), PATIENCE)
        in_hand.ack()
        with Admin(node.servers, PATIENCE) as admin:
            assert (admin.topics(), admin.queues()) == ([], [])
            restore(node.servers, tmp_path / "saved", timeout=PATIENCE)
            assert sorted(worker.take(PATIENCE)[0].value for _ in range(2)) == [b"in hand", b"waiting"]
            admin.delete_queue("mail")
        with pytest.raises(UnknownQueue):
            worker.take(PATIENCE)
