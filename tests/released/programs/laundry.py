"""A purged queue, Celery's tasks, views of nested and mixed fields, and a bridge's left-out row, of version 0.25.0.

`laundry.py FOLDER` leaves there: `data`, the folder of a stopped node; `backup`; `laundry.db`, the bridge's database;
and `kept.json`, with the time of the stop, and each view's rows by their keys.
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
from zbroker import Producer
from zbroker.backup import backup

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from released.programs.market import keyed_rows
from support.bridges import fill
from support.command_line import CommandLine
from support.patience import PATIENCE

VIEWS = {
    "loads": "select machine, sum(drum.kilos) as kilos from washes group by machine",
    "stained": "select machine, len(stains) as stains from washes where 'wine' in stains",
}
DELAY_S = 3600


def send_wash(servers, machine, kilos, *stains):
    with Producer(servers, serializer="json") as producer:
        producer.send("washes", {"machine": machine, "drum": {"kilos": kilos}, "stains": stains}).result(PATIENCE)


def run_views(servers):
    for name, sql in VIEWS.items():
        CommandLine()("view", "run", name, sql, "--until-end", "--servers", servers)


def run_bridge(servers, folder, status=0):
    """Copies the view `loads` into the database, and returns what the command says."""
    ends = "topic:loads", f"sql:sqlite:///{folder / 'laundry.db'}"
    options = "--table", "loads", "--group", "database", "--until-end", "--servers", servers
    return CommandLine()("bridge", *ends, *options, status=status)


def leave_a_row_out(node, folder):
    node.admin.create_topic("washes", 1, retention="forever")
    send_wash(node.servers, 1, 7, "wine")
    send_wash(node.servers, 2, 5, "grass", "wine")
    run_views(node.servers)
    run_bridge(node.servers, folder)
    send_wash(node.servers, "B-3", 4, "oil")
    run_views(node.servers)
    assert "The row 'B-3' does not fit" in run_bridge(node.servers, folder, status=1)


def purge_a_queue(node):
    node.admin.create_topic("shirts", 1, retention="forever")
    node.admin.declare_queue("ironing", "shirts")
    fill(node.servers, "shirts", [b"dropped", b"dropped too"])
    assert node.admin.purge_queue("ironing") == 2
    fill(node.servers, "shirts", [b"waiting"])


def send_tasks(servers):
    with Celery(broker=f"zbroker://{servers}") as app:
        app.conf.task_queue_max_priority = 3
        app.send_task("fold", ["usual"])
        app.send_task("fold", ["delayed"], countdown=DELAY_S)
        app.send_task("fold", ["urgent"], priority=3)


def main(target):
    target.mkdir()
    # The node has the present time, because Celery takes a task's due time from this program's clock.
    with tempfile.TemporaryDirectory() as scratch, node_at(time.time_ns() // 10**6, Path(scratch), key="") as node:
        os.environ["ZBROKER_STATE_DIR"] = f"{scratch}/state"
        leave_a_row_out(node, target)
        purge_a_queue(node)
        send_tasks(node.servers)
        rows = {view: keyed_rows(node.servers, view) for view in VIEWS}
        assert not backup(node.servers, target / "backup").problems
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("*reserve*", "spares"))
    (target / "kept.json").write_text(json.dumps({"stopped_at": time.time_ns() // 10**6, "rows": rows}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
