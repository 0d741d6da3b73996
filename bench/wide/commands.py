"""The jobs of the command line. Each function measures once at a size, and checks the answer."""

from __future__ import annotations

import csv
import json
import os
import sqlite3
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest import mock

from bench.probes.bridges import bridged
from bench.wide import clients
from bench.wide.site import Site, check_readings, readings
from bench.years.cases import BY_KEY, COUNTS, check_count
from bench.years.site import PATIENCE_S
from bench.years.workload import KEYS
from zbroker import Consumer, Producer
from zbroker.testing.nodes import NodeProcess, running_node, wait_for

FIELDS = ("--key-field", "sensor", "--time-field", "time", "--time-zone", "UTC")
APP = """
from zbroker.streams import App, count
app = App({name!r})
app.stream({topic!r}).aggregate(n=count()).to_table({name!r})
"""


def produce(site: Site, count: int, *, ending: str, words: Sequence[str] = (), topic: str = "") -> str:
    topic, file = topic or site.new_topic(), site.file(count, ending)
    site.command("produce", topic, *(word.format(file) for word in words), stdin=file)
    site.check_stored(topic, count)
    return topic


def produce_once(site: Site, count: int, topic: str = "") -> str:
    return produce(site, count, ending="csv", words=("--csv", *FIELDS, "--once", "file"), topic=topic)


def produce_again(site: Site, count: int) -> None:
    produce_once(site, count, site.once(("loaded", count), lambda: produce_once(site, count)))


def consume(site: Site, count: int, *, words: Sequence[str] = ()) -> None:
    check_readings(site.command("consume", site.history(count), "--from", "earliest", "--until-end", *words), count)


def consume_parquet(site: Site, count: int) -> None:
    file = site.folder / f"{site.new_name()}.parquet"
    site.command("consume", site.history(count), "--from", "earliest", "--until-end", "--parquet", file)
    _check_parquet(site, file, count)


def consume_last(site: Site, count: int) -> None:
    check_readings(site.command("consume", site.history(count), "--last", 10, "--until-end"), 10)


def query(site: Site, count: int, *words: object) -> None:
    text = site.command("query", COUNTS.format(site.history(count)), "--csv", *words).decode()
    check_count(sum(int(row[1]) for row in csv.reader(text.splitlines()[1:])), count)


def first_query(site: Site, count: int) -> None:
    with tempfile.TemporaryDirectory(dir=site.folder) as state, mock.patch.dict(os.environ, ZBROKER_STATE_DIR=state):
        query(site, count)


def repeated_query(site: Site, count: int) -> None:
    site.once(("queried", count), lambda: query(site, count))
    query(site, count)


def newest_rows(site: Site, count: int) -> None:
    sql = f"select * from {site.history(count)} order by _timestamp desc limit 5"
    check_count(len(site.command("query", sql, "--csv").splitlines()[1:]), 5)


def view(site: Site, count: int, name: str = "") -> str:
    name = name or site.new_name()
    site.command("view", "run", name, BY_KEY.format(site.history(count)), "--until-end")
    _check_counts(name, count)
    return name


def view_again(site: Site, count: int) -> None:
    view(site, count, site.once(("view", count), lambda: view(site, count)))


def app(site: Site, count: int) -> None:
    name = site.new_name()
    file = site.folder / f"{name}.py"
    file.write_text(APP.format(name=name, topic=site.history(count)), encoding="utf-8")
    site.command("app", "run", file, "--until-end")
    _check_counts(name, count)


def table_get(site: Site, count: int) -> None:
    check_readings(site.command("table", "get", clients.table_topic(site, count), 0), 1)


def work(site: Site, count: int) -> None:
    topic = site.new_history(count)
    site.admin.declare_queue(topic, topic)
    check_readings(site.command("work", "--queue", topic, "--until-empty", "--", "cat"), count)


def to_sqlite(site: Site, count: int) -> None:
    file = site.folder / site.new_name()
    _bridge(site, count, f"sql:sqlite:///{file}", "--table", "readings")
    with closing(sqlite3.connect(file)) as database:
        check_count(database.execute("select count(*) from readings where state = 'baking'").fetchone()[0], count)


def to_topic(site: Site, count: int) -> None:
    topic = site.new_topic()
    _bridge(site, count, f"topic:{topic}")
    site.check_stored(topic, count)


def through_socket(site: Site, count: int, *, kind: str) -> None:
    """Moves the readings through a running bridge, from or to a socket of this process."""
    messages = [[key, value] for _, key, value, _ in readings(count)]
    with (
        bridged(site.servers, site.admin, kind) as (topic, socket, pid),
        Producer() as producer,
        site.measured(servers=[*site.pids, pid]),
    ):
        if kind == "pull":
            for message in messages:
                socket.send_multipart(message)
            wait_for(lambda: site.admin.offsets(topic)[0] == count, PATIENCE_S, "the bridged readings")
        else:
            producer.send_many(topic, [value for _, value in messages], [key for key, _ in messages])
            check_count(sum(socket.recv_multipart() == message for message in messages), count)


def archive(site: Site, count: int) -> Path:
    folder = site.folder / site.new_name()
    _bridge(site, count, f"parquet:{folder}")
    _check_parquet(site, folder / site.history(count) / "2*.parquet", count)
    return folder


def archive_query(site: Site, count: int) -> None:
    query(site, count, "--archive", site.once(("archive", count), lambda: archive(site, count)))


def replay(site: Site, count: int) -> None:
    folder, topic = site.once(("archive", count), lambda: archive(site, count)), site.new_topic()
    site.command("bridge", f"parquet:{folder / site.history(count)}", f"topic:{topic}")
    site.check_stored(topic, count)


def backup(site: Site, count: int, folder: Path | None = None) -> Path:
    folder = folder or site.folder / site.new_name()
    site.command("backup", folder, "--topic", site.history(count))
    check_readings(b"".join(file.read_bytes() for file in folder.rglob("*") if file.is_file()), count)
    return folder


def backup_again(site: Site, count: int) -> None:
    backup(site, count, site.once(("backup", count), lambda: backup(site, count)))


def restore(site: Site, count: int) -> None:
    topic, folder = site.history(count), site.once(("backup", count), lambda: backup(site, count))
    site.admin.delete_topic(topic)
    site.command("restore", folder, "--topic", topic)
    site.check_stored(topic, count)


def erase(site: Site, count: int) -> None:
    """Erases one key, and waits until the node has rewritten its files."""
    topic = site.new_history(count)
    folders = site.folders(topic)
    with site.measured():
        site.command("topic", "erase", topic, "--record-key", KEYS[0].decode(), "--yes")
        wait_for(lambda: all((folder / "erased").exists() for folder in folders), PATIENCE_S, "the erasure")
    site.check_stored(topic, sum(key != KEYS[0] for _, key, _, _ in readings(count)))


def start(site: Site, count: int, *, as_partitions: bool = False) -> None:
    """Starts a node that was stopped with so many readings: in one partition, or each in its own."""

    def fill() -> NodeProcess:
        node = site.enter_context(running_node(site.folder / site.new_name()))
        node.admin.create_topic("readings", count if as_partitions else 1)
        with Producer(node.servers) as producer:
            for number, (_, key, value, _) in enumerate(readings(count)):
                producer.send("readings", value, key, number if as_partitions else 0)
        node.stop()
        return node

    node = site.once(("node", count, as_partitions), fill)
    pids: list[int] = []
    with site.measured(servers=pids):
        pids.append(node.start(PATIENCE_S).pid)
    check_count(sum(node.admin.offsets("readings").values()), count)
    node.stop()


def _bridge(site: Site, count: int, *words: str) -> None:
    site.command("bridge", f"topic:{site.history(count)}", *words, "--group", site.new_name(), "--until-end")


def _check_parquet(site: Site, files: Path, count: int) -> None:
    ((found,),) = site.duckdb.execute(f"select count(*) from '{files}' where state = 'baking'").fetchall()
    check_count(found, count)


def _check_counts(topic: str, count: int) -> None:
    with Consumer(None, topic, start="earliest", until_end=True) as consumer:
        rows = {record.key: record.value for record in consumer}
    check_count(sum(json.loads(row)["n"] for row in rows.values()), count)
