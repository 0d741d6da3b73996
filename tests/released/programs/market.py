"""Views of each kind, an SQL bridge behind them, packs, and a backup with a cut, of the twelfth release.

`market.py FOLDER` leaves there: `data`, the folder of a stopped node; `backup`, which was made during an open
transaction; `market.db`, the bridge's database; and `kept.json`, with each view's rows by their keys.
"""

import json
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from zbroker import Producer
from zbroker.backup import backup
from zbroker.backup.cut import take_cut
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from released.programs.cellar import BEGIN, STOPPED_AT, fill_sensor
from released.programs.orchard import DAILY, send_crates
from support.bridges import stored
from support.command_line import CommandLine
from support.packing import is_all_packed
from support.patience import PATIENCE

VIEWS = {
    "takings": ["select count(*) as sales, sum(price::decimal(18, 2)) as euros from sales"],
    "articles": ["select article, sum(qty) as qty, max(price) as price from sales group by article"],
    "stalls": ["select _key as stall, article, count(*) as sales from sales group by all"],
    "harvest": [DAILY, "--each", "day", "--time-zone", "UTC"],
    "bestsellers": ["select article, qty from articles where qty > 2", "--key-field", "article"],
}
"""The SQL and the options of each view. A view comes after the views that it reads."""
SALES = [
    ("north", {"article": 1001, "qty": 3, "price": 19.99}),
    ("north", {"article": 1002, "qty": 1, "price": 4.5}),
    ("south", {"article": 1001, "qty": 2, "price": 18.99}),
    ("south", {"article": 1003, "qty": 7, "price": 0.35}),
]


def send_sales(servers, sales):
    with Producer(servers, serializer="json") as producer:
        for stall, sale in sales:
            producer.send("sales", sale, stall, timestamp=BEGIN).result(PATIENCE)


def run_views(servers):
    """Brings each view up to date, and returns what each command says."""
    run = CommandLine()
    return {name: run("view", "run", name, *view, "--until-end", "--servers", servers) for name, view in VIEWS.items()}


def run_bridge(servers, folder):
    """Copies the view `bestsellers` into the database, and returns what the command says."""
    ends = "topic:bestsellers", f"sql:sqlite:///{folder / 'market.db'}"
    options = "--table", "bestsellers", "--group", "database", "--until-end", "--servers", servers
    return CommandLine()("bridge", *ends, *options)


def keyed_rows(servers, view):
    newest = {record.key.decode(): record.value for record in stored(servers, view)}
    return {key: json.loads(row) for key, row in newest.items() if row is not None}


def back_up_during_a_transaction(servers, folder):
    """Makes a backup whose cut has the payment `settled`, and omits the payment `open`, which is then committed."""
    with Producer(servers, transactional_id="till") as producer, ExitStack() as open_transaction:
        with producer.transaction() as transaction:
            transaction.send("payments", b"settled")

        def begin_and_cut(*arguments):
            open_transaction.enter_context(producer.transaction()).send("payments", b"open").result(PATIENCE)
            cut = take_cut(*arguments)
            open_transaction.close()
            return cut

        with patch("zbroker.backup.backup_job.take_cut", begin_and_cut):
            assert not backup(servers, folder).problems


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, node_at(STOPPED_AT, Path(scratch), key="") as node:
        os.environ["ZBROKER_STATE_DIR"] = f"{scratch}/state"
        node.admin.create_topic("sensor", 1, retention="forever", segment_size="12KiB")
        fill_sensor(node.servers)
        wait_for(lambda: is_all_packed(node), PATIENCE, "the packs")
        node.admin.create_topic("sales", 2, retention="forever")
        node.admin.create_topic("payments", 1, retention="forever")
        node.admin.create_topic("crates", 1)
        send_sales(node.servers, SALES)
        send_crates(node.servers, 3, 2, 2, 1)
        run_views(node.servers)
        node.admin.delete_records("crates", 0, 2)  # one whole day, and half of the next day
        run_views(node.servers)
        run_bridge(node.servers, target)
        kept = {view: keyed_rows(node.servers, view) for view in VIEWS}
        back_up_during_a_transaction(node.servers, target / "backup")
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("*reserve*", "spares"))
    (target / "kept.json").write_text(json.dumps(kept))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
