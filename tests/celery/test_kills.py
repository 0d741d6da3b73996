"""Kills of nodes and workers."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from shared.security.lab import Lab
from support.celery_shop import Shop, kill
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.celery.shared_topics import make_shared_topic
from zbroker.testing.nodes import running_node, wait_for

POOLS = ["prefork", "prefork", "threads", "solo"]


def test_a_killed_node_reports_no_loss_in_a_shared_topic(tmp_path):
    with running_node(tmp_path / "node") as node, Admin(node.servers, PATIENCE) as admin:
        make_shared_topic(admin, "shop-events")
        node.kill()
        node.start(PATIENCE)
        wait_for(lambda: admin.describe_topic("shop-events").partitions[0].leader, PATIENCE)
        [partition] = admin.describe_topic("shop-events").partitions
        assert (partition.unclean, partition.lost_from) == (False, None)


@pytest.mark.long
def test_no_task_is_lost_through_kills_of_nodes_and_workers(tmp_path):
    sent, stop = [], threading.Event()

    def send():
        for number in itertools.count():
            if stop.wait(0.02):
                return
            shop.press.apply_async((f"task{number}", 0.05), countdown=number % 3)
            sent.append(f"task{number}")

    def start(number, life):
        return shop.worker(f"worker{number}-{life}", f"--pool={POOLS[number]}", "--concurrency=2", "-E")

    def wait_for_progress():
        count = len(shop.diary())
        wait_for(lambda: len(shop.diary()) > count + 20 or sending.done(), PATIENCE)

    with Lab(tmp_path, 3) as lab:
        key = lab.user(read="shop*", write="shop*", manage="shop*", group="shop*")
        options = {"key": str(key), "settings": {"lease": "5s"}, "delivery_timeout": PATIENCE}
        with Shop(lab.servers, tmp_path, options) as shop, ThreadPoolExecutor(1) as pool:
            workers = [start(number, 0) for number in range(4)]
            sending = pool.submit(send)
            try:
                for number, name in enumerate(lab.cluster.nodes):
                    wait_for_progress()
                    lab.cluster.kill(name)
                    kill(workers[number])
                    wait_for_progress()
                    start(number, 1)
                    lab.cluster.restart(name, PATIENCE)
                    lab.cluster.wait_until_healed(PATIENCE)
            finally:
                stop.set()
            sending.result()
            shop.wait_until_done(lab.admin)
            ran = [name for name, _ in shop.diary()]
            assert set(ran) == set(sent)
            assert not lab.admin.jobs(shop.queue, "dead")
            assert workers[3].poll() is None
