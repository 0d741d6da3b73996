"""Views with final rows for each key, of which version 0.28 stores from which offset on they have that key.

`foundry.py FOLDER` leaves there `data`, the folder of a stopped node. Two ovens have a record on each of three days,
and the records of the first two days are deleted. The view `daily` has always had the SQL `DAILY`. The views `edited`
and `mixed` wrote their final rows with `MIXED`, and only `edited` has run with `DAILY` since.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path

from zbroker import Producer

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from released.programs.cellar import BEGIN
from released.programs.orchard import DAY
from support.command_line import CommandLine

DAILY = "select _key as oven, _timestamp::date as day, sum(n)::int as n from ovens group by all"
MIXED = DAILY.replace("_key", "max(_key)")


def view_command(servers, name, sql=DAILY):
    options = "--each", "day", "--key-field", "oven", "--key-field", "day", "--time-zone", "UTC", "--until-end"
    return "view", "run", name, sql, *options, "--servers", servers


def run_view(servers, name, sql=DAILY):
    """Brings a view up to date, and returns what the command says."""
    return CommandLine()(*view_command(servers, name, sql))


def main(target):
    with tempfile.TemporaryDirectory() as scratch, node_at(BEGIN, Path(scratch), key="") as node:
        os.environ["ZBROKER_STATE_DIR"] = f"{scratch}/state"
        node.admin.create_topic("ovens", 1, retention="forever")
        with Producer(node.servers, serializer="json") as producer:
            for day in (1, 2, 3):
                for oven in "ab":
                    producer.send("ovens", {"n": day}, oven, timestamp=BEGIN - (4 - day) * DAY)
        for deleted in (0, 4):
            node.admin.delete_records("ovens", 0, deleted)
            for name, sql in {"daily": DAILY, "edited": MIXED, "mixed": MIXED}.items():
                run_view(node.servers, name, sql)
        run_view(node.servers, "edited")
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("*reserve*", "spares"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
