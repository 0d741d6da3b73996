"""Transactions, tables, windows' history and held alarms with running timers, of the tenth release.

`dairy.py FOLDER` leaves there: `data`, the folder of a stopped node; `state`, the apps' local copies; and `backup`,
which two runs have written, with all apps.

The node runs at `BEGIN` and again at `STOPPED_AT`, a few seconds before the first open doors' alarms are due.
"""

import json
import shutil
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

from zbroker import Consumer, Producer
from zbroker.backup import backup
from zbroker.streams import App, count, last, top, total, tumbling
from zbroker.streams.admin import AppAdmin
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from support.bridges import stored
from support.patience import PATIENCE

BEGIN = 1_767_225_600_000
MINUTE, HOUR = 60_000, 3_600_000
STOPPED_AT = BEGIN + HOUR - 6000
ALARMS = ("held", "held-rekeyed", "held-shared")
"""The outputs of the same alarm: with each key's clock, behind `.key()`, and with the shared clock."""
BILLING = {"group": "billing", "start": "earliest", "auto_commit": False, "until_end": True}


def order(number, farm, litres, minute):
    return {"number": number, "farm": farm, "litres": litres, "time": BEGIN + minute * MINUTE}


FIRST_ORDERS = [order(0, "ash", 1, -50), order(1, "elm", 2, -45), order(2, "ash", 4, -25), order(3, "oak", 8, -5)]
SECOND_ORDERS = [order(4, "ash", 16, 15), order(5, "elm", 32, 55), order(6, "ash", 64, 56)]
UNBILLED_ORDERS = [order(7, "elm", 128, 57)]


def options(state_dir):
    return {"state_dir": state_dir, "idle": "1s", "commit_interval": "100ms"}


def is_small(row):
    return row["litres"] < 50


def make_books(servers, state_dir):
    """Returns the app that makes tables of the bills, which transactions write."""
    app = App("books", servers, **options(state_dir))
    bills = app.stream("bills").key("farm")
    totals = bills.aggregate(farm=last("farm"), n=count(), litres=total("litres"))
    totals.to_table("totals")
    totals.filter(is_small).to_table("small")
    totals.key(lambda _: "all").aggregate(best=top(2, by="litres"), litres=total("litres")).to_table("best")
    bills.window(tumbling("10m")).aggregate(litres=total("litres")).changes().to_table("tens")
    bills.join(app.table("farms")).map(lambda pair: [pair.left["number"], pair.right]).to("routes")
    return app


def make_watchers(servers, state_dir):
    """Returns the apps that write `ALARMS`."""
    own = App("watcher", servers, **options(state_dir))
    shared = App("shared-watcher", servers, clock="shared", **options(state_dir))
    streams = (own.stream("doors"), own.stream("doors").key("door"), shared.stream("doors"))
    for stream, output in zip(streams, ALARMS, strict=True):
        stream.alarm("open", above=0, after="1h", hold=True).to(output)
    return own, shared


def send_doors(servers, *changes):
    with Producer(servers, serializer="json") as producer:
        for door, is_open, time in changes:
            producer.send("doors", {"door": door, "open": is_open}, door, timestamp=time)


def send_farms(servers, **roads):
    with Producer(servers, serializer="json") as producer:
        for farm, road in roads.items():
            producer.send("farms", road, farm, timestamp=BEGIN - HOUR)


def send_orders(servers, orders):
    with Producer(servers, serializer="json") as producer:
        for one in orders:
            producer.send("orders", one, timestamp=one["time"])


def write_bill(tx, one):
    """Writes to a partition of `bills` and to `receipts`."""
    tx.send("bills", json.dumps(one), partition=one["number"] % 2, timestamp=one["time"]).result()
    tx.send("receipts", str(one["number"]), timestamp=one["time"]).result()


def bill(servers):
    """Bills each new order in a transaction, which lies within another producer's aborted transaction."""
    with (
        Producer(servers, transactional_id="biller") as biller,
        Producer(servers, transactional_id="trainee") as trainee,
        Consumer(servers, "orders", **BILLING) as orders,
    ):
        for record in orders:
            one = json.loads(record.value)
            with suppress(InterruptedError), trainee.transaction() as mistaken:
                write_bill(mistaken, one | {"litres": 10_000})
                with biller.transaction() as tx:
                    write_bill(tx, one)
                    tx.commit_offsets(orders)
                raise InterruptedError


@contextmanager
def running(servers, apps):
    """Runs apps during a block, which gets a function that waits until they have read their input."""

    def has_lag():
        return any(task.lag != 0 for app in apps for task in admin.describe_app(app.name).tasks)

    with AppAdmin(servers) as admin, ExitStack() as stack:
        for app in apps:
            stack.enter_context(app.started())
        yield lambda: wait_for(lambda: not has_lag(), PATIENCE, "the apps' work")


def work_off(servers, *apps):
    for _ in range(2):  # the second run is for what the first stages have delivered at their stop
        with running(servers, apps) as catch_up:
            catch_up()


def let_the_doors_be_silent(servers, watchers):
    """Runs the watchers as if they had listened since `BEGIN`. Only that time counts as a door's silence."""
    from zbroker.streams.task.key_timing import TaskKeyTiming

    on_read_to_end = TaskKeyTiming.on_read_to_end
    skipped = []

    def skip_once(timing, name, seconds):
        if timing not in skipped:
            skipped.append(timing)
            seconds = (STOPPED_AT - BEGIN - timing.listened) / 1000
        on_read_to_end(timing, name, seconds)

    with patch.object(TaskKeyTiming, "on_read_to_end", skip_once), running(servers, watchers) as catch_up:
        wait_for(lambda: len(skipped) > len(ALARMS), PATIENCE, "the silence")  # one alarm has two stages
        send_doors(servers, *((door, 1, STOPPED_AT) for door in ("repeating", "brief", "lasting")))
        catch_up()


def main(target):
    state = target / "state"
    with tempfile.TemporaryDirectory() as scratch:
        with node_at(BEGIN, Path(scratch), key="") as node:
            servers = node.servers
            node.admin.create_topics(["orders", "receipts", "routes", "doors", *ALARMS], retention="forever")
            node.admin.create_topic("bills", 2, retention="forever")
            node.admin.create_topic("farms", cleanup="compact")
            send_farms(servers, ash="north", elm="south")  # the bills of oak wait for their farm
            send_orders(servers, FIRST_ORDERS)
            bill(servers)
            work_off(servers, make_books(servers, state))
            backup(servers, target / "backup")
            send_doors(servers, ("raised", 1, BEGIN - 2 * HOUR), ("shut", 1, BEGIN - MINUTE), ("shut", 0, BEGIN))
            send_doors(servers, ("raised", 1, BEGIN), ("silent", 1, BEGIN), ("repeating", 1, BEGIN))
            work_off(servers, *make_watchers(servers, state))
            node.stop()
        with node_at(STOPPED_AT, Path(scratch), key="") as node:
            servers = node.servers
            let_the_doors_be_silent(servers, make_watchers(servers, state))
            send_orders(servers, SECOND_ORDERS)
            bill(servers)
            work_off(servers, make_books(servers, state))
            send_orders(servers, UNBILLED_ORDERS)
            for output in ALARMS:
                assert [record.key for record in stored(servers, output)] == [b"raised"], "a timer has run out"
            assert sorted(backup(servers, target / "backup").apps) == ["books", "shared-watcher", "watcher"]
            node.stop()
            shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*", "spares"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
