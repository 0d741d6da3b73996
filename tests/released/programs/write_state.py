"""`write_state.py NAME FOLDER`: leaves what an app, a bridge or a cluster has stored under whichever release runs this.

It has written `data/NAME-COMMIT.tar.gz` for each of the names in `WRITERS`.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from zbroker import Admin, Producer
from zbroker.backup import backup
from zbroker.streams import App
from zbroker.testing.nodes import ClusterProcesses, running_node

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.programs import open_windows
from released.programs.shop import records

BEGIN, MINUTE = 1_767_225_600_000, 60_000
WARM = {*range(2, 9), *range(20, 30), *range(40, 55)}
READING = {"deviceId": "plug", "n": 1, "celsius": 0.5, "open": True, "door": {"a": [1]}}


@contextmanager
def stored_node(target, topics, key=""):
    """Gives a new node's address and a dict. They end up in `target` as `data` and as `kept.json`, with the time."""
    kept = {}
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch), key=key) as node:
        with Admin(node.servers) as admin:
            for topic in topics:
                admin.create_topic(topic, retention="forever")
        yield node.servers, kept
        assert node.stop() == 0
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*"))
    (target / "kept.json").write_text(json.dumps(kept | {"time": int(time.time() * 1000)}))


def run(program, *arguments):
    subprocess.run([sys.executable, Path(__file__).with_name(program), *map(str, arguments)], check=True)


def window_results(servers, name, outputs):
    return {
        output: sorted(
            json.dumps([one.key.decode(), one.timestamp, json.loads(one.value)], sort_keys=True)
            for one in records(servers, f"{name}-{output}")
        )
        for output in outputs
    }


def write_windows(target, version):
    """Stops apps with open windows and with records between stages. The app `whole` gives the expected results."""
    same, raised, whole = (f"{version}-{name}" for name in ("same", "raised", "whole"))
    stopped = [same, raised] if version == "0_1" else [same]
    outputs = open_windows.OUTPUTS + (() if version == "0_1" else open_windows.OUTPUTS_OF_0_4)
    topics = ["readings", *(f"{name}-{output}" for name in (*stopped, whole) for output in outputs)]
    rng, state = random.Random(0), target / "state"

    def send(numbers):
        with Producer(servers, serializer="json") as producer:
            for number in numbers:
                reading = {"number": number, "sensor": f"s{rng.randrange(6)}", "celsius": rng.randrange(9)}
                producer.send("readings", reading, timestamp=BEGIN + number * 700)

    with stored_node(target, topics) as (servers, kept), tempfile.TemporaryDirectory() as scratch:
        send(range(80))
        for name in stopped:
            run("open_windows.py", servers, state, name, "1s")
        so_far = window_results(servers, same, outputs)
        send(range(80, 160))
        run("open_windows.py", servers, state, same, "1s", "--senders")
        assert window_results(servers, same, outputs) == so_far
        run("open_windows.py", servers, scratch, whole, "1s", "--until-end")
        kept |= {"apps": stopped, "results": window_results(servers, whole, outputs)}


def send_temperatures(servers, minutes):
    with Producer(servers, serializer="json") as producer:
        for minute in minutes:
            reading = {"celsius": -5 if minute in WARM else -20}
            producer.send("readings", reading, "freezer", timestamp=BEGIN + minute * MINUTE)


def write_freezers(target):
    with stored_node(target, ("readings", "alarms", "held")) as (servers, _):
        send_temperatures(servers, [*range(10), *range(40, 50)])
        run("freezers.py", servers, target / "state")


def send_trips(servers, zones):
    with Producer(servers, serializer="json") as producer:
        for zone in zones:
            producer.send("trips", zone, zone, timestamp=BEGIN)


def write_taxis(target):
    with stored_node(target, ("trips", "zones", "best", "hours")) as (servers, _):
        send_trips(servers, "cbbaaa")
        run("taxis.py", servers, target / "state", 3)


def send_parts(servers, size):
    with Producer(servers, serializer="json") as producer:
        for _ in range(10):
            producer.send("parts", {"size": size}, key="a", timestamp=BEGIN)


def write_parts(target):
    with stored_node(target, ("parts", "counts", "sizes")) as (servers, _):
        send_parts(servers, 1.0)
        run("count_parts.py", servers, target / "state")


def write_words(target, key):
    """Saves a cluster with a key and an app."""
    target.mkdir()
    os.environ["ZBROKER_KEY"] = str(shutil.copy(key, target / "cluster.key"))
    with stored_node(target, ("lines", "copies"), key) as (servers, _):
        with Producer(servers) as producer:
            producer.send("lines", b"one")
        app = App("words", servers, state_dir=target / "state")
        app.stream("lines", str).to("copies")
        app.run(until_end=True)
        backup(servers, target / "saved")


def write_cluster(target):
    """Leaves three nodes that were stopped at once, and three that were killed. Most settings are the defaults."""
    for case in ("stopped", "killed"):
        with tempfile.TemporaryDirectory() as scratch, ClusterProcesses(Path(scratch), key="") as cluster:
            cluster.admin.create_topic("orders", partitions=3)
            cluster.admin.create_topic("sensor", partitions=1, fsync="interval")
            cluster.admin.create_topic("single", partitions=1, replicas=1, retention="forever")
            cluster.admin.declare_queue("packing", "orders")
            with Producer(cluster.servers) as producer:
                for number in range(60):
                    for topic in ("orders", "sensor", "single"):
                        producer.send(topic, b"%d" % number).result()
            cluster.admin.reset_group("books", 40, ["sensor"])
            kept = {"time": int(time.time() * 1000), "leader": cluster.leader_of("sensor")}
            kept["sensor"] = cluster.admin.describe_topic("sensor").id
            with ThreadPoolExecutor(3) as threads:
                list(threads.map(cluster.stop if case == "stopped" else cluster.kill, cluster.nodes))
            for name, node in cluster.nodes.items():
                shutil.copytree(node.data, target / case / name / "data", ignore=shutil.ignore_patterns("reserve*"))
        (target / case / "kept.json").write_text(json.dumps(kept))


def write_doors(target):
    target.mkdir()
    run("doors.py", target / "topics.pickle")


def sql_bridge(servers, url, table):
    """Returns Python's arguments for a bridge that fills `History`, or `Latest` with `--upsert`, up to the end."""
    ends = [f"topic:{table.lower()}", f"sql:{url}", "--table", table, "--group", table, "--until-end"]
    return ["-m", "zbroker", "bridge", *ends, "--servers", servers, *["--upsert"] * (table == "Latest")]


def write_tables(target, postgres):
    """Fills two tables in SQLite, and in the empty PostgreSQL database at this URL."""
    for name, url in {"sqlite": f"sqlite:///{target}/sqlite/plant.db", "postgres": postgres}.items():
        (target / name).mkdir(parents=True)
        with stored_node(target / name, ("history", "latest")) as (servers, _):
            with Producer(servers, serializer="json") as producer:
                producer.send("history", READING, "oven")
                for key in "abc":
                    producer.send("latest", {"n": 1, "alarm": "hot"}, key)
            for table in ("History", "Latest"):
                subprocess.run([sys.executable, *sql_bridge(servers, url, table)], check=True)
    subprocess.run(["pg_dump", "--no-owner", "-f", target / "postgres/plant.sql", postgres], check=True)


WRITERS = {
    "windows": write_windows,
    "freezers": write_freezers,
    "taxis": write_taxis,
    "parts": write_parts,
    "words": write_words,
    "cluster": write_cluster,
    "doors": write_doors,
    "tables": write_tables,
}

if __name__ == "__main__":
    WRITERS[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
