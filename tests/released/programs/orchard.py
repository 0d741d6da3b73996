"""Packed segments, and a view with final rows, of the eleventh release.

`orchard.py FOLDER` leaves there: `data`, the folder of a stopped node; `backup`; and `arrivals.json`, for the readings.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from zbroker import Producer
from zbroker.backup import backup
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from released.programs.cellar import BEGIN, STOPPED_AT, fill_sensor
from support.bridges import stored
from support.command_line import CommandLine
from support.packing import is_all_packed
from support.patience import PATIENCE

DAY = 86_400_000
DAILY = "select _timestamp::date as day, sum(kilos) as kilos from crates group by all"


def send_crates(servers, *days):
    """Sends a crate of one kilo on each of some days before `BEGIN`."""
    with Producer(servers, serializer="json") as producer:
        for day in days:
            producer.send("crates", {"kilos": 1}, "apples", timestamp=BEGIN - day * DAY).result(PATIENCE)


def run_view(servers):
    """Brings the view up to date, and returns what the command says."""
    options = "--each", "day", "--time-zone", "UTC", "--until-end", "--servers", servers
    return CommandLine()("view", "run", "harvest", DAILY, *options)


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, node_at(STOPPED_AT, Path(scratch), key="") as node:
        os.environ["ZBROKER_STATE_DIR"] = f"{scratch}/state"
        node.admin.create_topic("sensor", 1, retention="forever", segment_size="12KiB")
        fill_sensor(node.servers)
        wait_for(lambda: is_all_packed(node), PATIENCE, "the packs")
        arrivals = [record.arrival for record in stored(node.servers, "sensor")]
        node.admin.create_topic("crates", 1)
        send_crates(node.servers, 3, 2, 2, 1)
        run_view(node.servers)
        node.admin.delete_records("crates", 0, 2)  # one whole day, and half of the next day
        run_view(node.servers)
        backup(node.servers, target / "backup")
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("*reserve*", "spares"))
    (target / "arrivals.json").write_text(json.dumps(arrivals))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
