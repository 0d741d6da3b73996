"""Stream apps that the seventh release has stopped with each kind of state in their windows, joins and alarms.

`fleet.py FOLDER` leaves there: `data`, the folder of a stopped node, and `state`, the apps' local copies.

Times are minutes after `BEGIN`. The apps stop at minute 305 of the node's clock, and most windows are 10 minutes long.
"""

import shutil
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from zbroker import Producer
from zbroker.streams import App, count, distinct, fold, greatest, hopping, last, session, top, total, tumbling
from zbroker.streams.admin import AppAdmin
from zbroker.testing.nodes import wait_for

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from support.patience import PATIENCE

BEGIN = 1_767_225_600_000
MINUTE = 60_000
STOPPED_AT = 305


class Reading(NamedTuple):
    topic: str
    key: str
    minute: int
    value: int


def readings(topic, key, *minutes, value=None):
    """Returns a key's readings. The default value differs by minute, so that a sum tells which readings it has."""
    return [Reading(topic, key, minute, minute**2 if value is None else value) for minute in minutes]


def in_order(*series):
    return sorted((reading for one in series for reading in one), key=lambda reading: reading.minute)


def steady(topic, key, until=304):
    return readings(topic, key, *range(1, until, 3))


def many_keys(topic, keys, *minutes):
    return in_order(*(readings(topic, f"k{number}", *minutes) for number in range(keys)))


INPUT = [
    # An absent key's last window is closed and kept. The result of an upload's last window is held back.
    *in_order(steady("vans", "live"), steady("vans", "absent", 95), steady("vans", "retired", 45)),
    *steady("vans", "uploading", 155),
    *steady("vans", "cut-off", 125),
    # A clock that is ahead of the node's has closed the other key's present window.
    *steady("clocks", "right"),
    *readings("clocks", "fast", 341, 344),
    # Neither key has gone on from its jump yet.
    *in_order(steady("jumps", "stray", 95), steady("jumps", "paused", 95)),
    *readings("jumps", "stray", 251),
    *readings("jumps", "paused", 251),
    *steady("jumps", "live"),
    # Behind a merge, the windows that a key has passed linger.
    *steady("radio", "van"),
    *readings("wifi", "van", 2, 12, 302),
    # So many keys have their times stored in bulk, and make the windows before `.key()` final.
    *many_keys("crowd", 300, 282, 287, 292, 297, 302),
    *many_keys("visitors", 20, 12),
    *steady("visitors", "live"),
    *in_order(readings("clicks", "ann", 10, 15, 20, 290, 300), readings("clicks", "bob", 100, 295)),
    *in_order(readings("orders", "a", 10, 290, 300), readings("orders", "b", 295)),
    *in_order(readings("payments", "a", 15, 292), readings("payments", "c", 300)),
    *in_order(readings("trips", "port", *range(9)), readings("trips", "park", *range(5)), readings("trips", "zoo", 1)),
    *in_order(
        readings("freezers", "cleared", 200, 210, 220, value=5),
        readings("freezers", "cleared", 230, value=-5),
        readings("freezers", "raised", 270, 280, 290, value=5),
        readings("freezers", "raised", 300, value=9),
        readings("freezers", "counting", 290, 300, value=7),
    ),
    *readings("coolers", "box", 280, 290, 300, value=3),
    *in_order(readings("doors", "raised", 270, 300, value=1), readings("doors", "counting", 300, value=1)),
]
SUMS = {"n": count(), "sum": total("value")}
SUMS_OF_SUMS = {"n": total("n"), "sum": total("sum")}


def tens(stream, **options):
    return stream.window(tumbling("10m"), **options).aggregate(**SUMS)


def hours(results):
    return results.window(tumbling("1h")).aggregate(**SUMS_OF_SUMS)


def as_one(stream):
    return stream.key(lambda _: "all")


def add_windows(app):
    vans = app.stream("vans")
    tens(vans).to("tumbling")
    vans.window(hopping("30m", "10m")).aggregate(**SUMS).to("hopping")
    folded = fold(0, lambda so_far, reading: so_far + reading["value"])
    vans.window(tumbling("10m")).aggregate(n=distinct("value"), sum=folded).to("folded")
    hours(tens(vans)).to("chain")
    tens(vans).aggregate(**SUMS_OF_SUMS).to("running")
    hours(as_one(tens(vans))).to("total")
    tens(as_one(vans)).to("rekeyed")
    tens(vans, allowed_lateness="2h").to("lateness")
    tens(app.stream("clocks")).to("fast-clock")
    tens(app.stream("jumps")).to("jump")
    merged = app.stream("radio").merge(app.stream("wifi"))
    tens(merged).to("merge")
    hours(tens(merged)).to("merged-chain")
    tens(app.stream("crowd")).to("bulk")
    hours(as_one(tens(app.stream("crowd")))).to("bulk-total")


def add_other_steps(app):
    app.stream("clicks").window(session("20m")).aggregate(**SUMS).to("session")
    pairs = app.stream("orders").join(app.stream("payments"), within="20m")
    pairs.map(lambda pair: {"order": pair.left["minute"], "payment": pair.right["minute"]}).to("join")
    counts = app.stream("trips").aggregate(zone=last("key"), n=count())
    as_one(counts).aggregate(best=top(3, by="n"), most=greatest("n")).to("ranking")
    app.stream("freezers").alarm("value", above=0, after="20m").to("alarm")
    app.stream("freezers").merge(app.stream("coolers")).alarm("value", above=0, after="20m").to("merged-alarm")
    app.stream("doors").alarm("value", above=0, after="20m", hold=True).to("held-alarm")


def make_apps(servers, state_dir):
    """Returns the main app, an app that has forgotten keys, and an app that has run with `until_end`."""
    # With this `idle`, no result depends on the speed of the machine.
    options = {"state_dir": state_dir, "idle": "1d", "commit_interval": "100ms"}
    fleet, forgetful, nightly = (App(name, servers, **options) for name in ("fleet", "forgetful", "nightly"))
    add_windows(fleet)
    add_other_steps(fleet)
    tens(forgetful.stream("visitors")).to("forgotten")
    tens(nightly.stream("vans")).to("ended")
    hours(tens(nightly.stream("vans"))).to("ended-chain")
    return fleet, forgetful, nightly


def time_of(minute):
    return BEGIN + minute * MINUTE


def send(servers, sent):
    with Producer(servers, serializer="json") as producer:
        for reading in sent:
            producer.send(reading.topic, reading._asdict(), reading.key, timestamp=time_of(reading.minute))


def work_off(servers, app):
    """Runs an app until it has read its input, and stops it with its windows open."""
    with AppAdmin(servers) as admin, app.started():
        wait_for(lambda: all(task.lag == 0 for task in admin.describe_app(app.name).tasks), PATIENCE, "the app's work")


def main(target):
    with tempfile.TemporaryDirectory() as scratch, node_at(time_of(STOPPED_AT), Path(scratch), key="") as node:
        fleet, forgetful, nightly = apps = make_apps(node.servers, target / "state")
        outputs = [pipeline.output for app in apps for pipeline in app.pipelines()]
        node.admin.create_topics(sorted({reading.topic for reading in INPUT}) + outputs, retention="forever")
        send(node.servers, INPUT)
        work_off(node.servers, fleet)
        work_off(node.servers, fleet)  # for what the first stages have delivered at their stop
        with patch("zbroker.streams.operators.key_clocks.KEYS_KEPT", 5):
            work_off(node.servers, forgetful)
        nightly.run(until_end=True)
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*", "spares"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
