"""Erasures, a dead job's copy, a revoked task of Celery, and a view with dates, of version 0.27.0.

`pharmacy.py FOLDER` leaves there: `data`, the folder of a stopped node; `backup`; and `kept.json`, with the time of the
stop. It takes minutes, since it waits until the node has finished one of the erasures.
"""

import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

from celery import Celery

import zbroker.celery  # noqa: F401
from zbroker import Producer, QueueWorker
from zbroker.backup import backup
from zbroker.client.admin.partition_history import find_topic
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from support.bridges import fill
from support.command_line import CommandLine
from support.patience import PATIENCE

DAY = 86_400_000
MARCH = 1_772_323_200_000
"""2026-03-01, in UTC."""
DAILY = "select _timestamp::date as day, sum(boxes) as boxes from sales group by all"
DELAY_S = 3600


def sell(servers, customer, day, boxes):
    with Producer(servers, serializer="json") as producer:
        producer.send("sales", {"boxes": boxes}, key=customer, timestamp=MARCH + day * DAY).result(PATIENCE)


def run_view(servers):
    CommandLine()("view", "run", "daily", DAILY, "--time-zone", "UTC", "--until-end", "--servers", servers)


def erase(node):
    """Leaves one erasure finished, and one whose records are still on the disk."""
    node.admin.create_topic("sales", 1)
    for day in range(3):
        for boxes, customer in enumerate(("ann", "bob", "eve"), 1):
            sell(node.servers, customer, day, boxes)
    node.admin.erase_records("sales", keys=["ann"])
    wait_for(lambda: not find_topic(node.admin, "sales").erasing, 1000, "the erasure's end")
    os.environ.pop("_ZBROKER_PACK_REST_MS", None)  # the next erasure has to outlast the backup
    node.stop()
    node.start(PATIENCE)
    node.admin.erase_records("sales", keys=["bob"], since=MARCH + DAY, until=MARCH + 2 * DAY)
    sell(node.servers, "ann", 0, 10)
    run_view(node.servers)


def copy_a_dead_job(node):
    def refuse(_job):
        raise ValueError("illegible")

    admin = node.admin
    admin.create_topic("prescriptions", 1)
    admin.declare_queue("checking", "prescriptions", attempts=1)
    fill(node.servers, "prescriptions", [b"scrawl"])
    with QueueWorker(node.servers, queue="checking") as worker:
        worker.run(refuse, until_empty=True)
    admin.alter_topic("prescriptions", retention="1s")
    wait_for(lambda: admin.jobs("checking")[0].record, PATIENCE, "the copy")
    admin.alter_topic("prescriptions", retention="forever")
    admin.delete_records("prescriptions", 0, 1)


def revoke_a_task(servers):
    with Celery(broker=f"zbroker://{servers}") as app:
        app.send_task("remind", ["revoked"], countdown=DELAY_S).revoke()
        app.send_task("remind", ["kept"], countdown=DELAY_S + 60)


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, node_at(time.time_ns() // 10**6, Path(scratch), key="") as node:
        os.environ["ZBROKER_STATE_DIR"] = f"{scratch}/state"
        copy_a_dead_job(node)
        revoke_a_task(node.servers)
        erase(node)
        assert not backup(node.servers, target / "backup").problems
        assert find_topic(node.admin, "sales").erasing
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("*reserve*", "spares"))
    (target / "kept.json").write_text(json.dumps({"stopped_at": time.time_ns() // 10**6}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
