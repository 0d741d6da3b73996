"""The usual jobs with zbroker's clients and commands, at their defaults. A command's time includes its start."""

from __future__ import annotations

import contextlib
import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import zbroker
from bench.harness import load
from bench.harness.load import LoadArgs
from bench.peers.load.zb import latency_consume, latency_produce
from bench.usual import workload
from zbroker import Admin, Consumer, Producer, QueueWorker

APP = """\
from zbroker.streams import App

app = App({sink!r})
app.stream({topic!r}).filter(lambda reading: reading["door"]).to({sink!r})
"""


def latency_work(args: LoadArgs) -> dict[str, Any]:
    """Returns how late the jobs reach their handler."""
    found = load.Latencies(args)

    def handle(job: Any) -> None:
        if found.take([job.value]):
            worker.stop()

    with QueueWorker(args.servers, args.topic, queue=args.topic) as worker:
        worker.run(handle, until_empty=True)
        load.wait_for_start()
        worker.run(handle)
    with Admin(args.servers) as admin:
        admin.delete_queue(args.topic)
    return found.result()


def write(args: LoadArgs) -> dict[str, Any]:
    """Sends readings. The calls `batched` and `single` fill a topic as if a reading had come about every second."""
    topic = args.topic
    headers = workload.HEADERS if args.call == "headers" else ()
    partition = 0 if args.call == "partition" else None
    first_ms = time.time_ns() // 1_000_000 - 1000 * args.count

    def send(readings: workload.Readings) -> None:
        for reading in readings:
            producer.send(topic, reading, key=reading["sensor"], headers=headers, partition=partition)

    def fill(readings: workload.Readings) -> None:
        for reading in readings:
            producer.send(topic, reading, key=reading["sensor"], timestamp=first_ms + 997 * reading["n"])
        if args.call == "single":
            producer.flush()  # so that no batch waits for longer than `delivery_timeout`

    options = {}
    if args.call == "single":
        options["batch_bytes"] = 1
        with Admin(args.servers) as admin:
            admin.alter_topic(topic, fsync="never")  # it fills sooner, and only its readers are measured
    with Producer(args.servers, serializer="json", **options) as producer:
        return workload.timed_write(args, fill if args.call in ("batched", "single") else send, producer.flush)


def numbers_in(args: LoadArgs, topic: str) -> list[int]:
    """Returns the numbers of a topic's readings."""
    with Consumer(args.servers, topic, deserializer="json", start="earliest", until_end=True) as consumer:
        return [record.value["n"] for record in consumer]


def read(args: LoadArgs) -> dict[str, Any]:
    """Iterates over a consumer."""
    return workload.timed_read(args, lambda: numbers_in(args, args.topic))


def to_frame(args: LoadArgs) -> dict[str, Any]:
    """Reads a topic into a DataFrame."""
    zbroker.to_pandas([])  # imports pandas
    with Consumer(args.servers, args.topic, start="earliest", until_end=True) as consumer:
        return workload.timed_read(args, lambda: zbroker.to_pandas(consumer)["n"])


def command(args: LoadArgs, *words: str, **files: Any) -> float:
    """Runs a command of zbroker, and returns its seconds."""
    env = os.environ | {"ZBROKER_SERVERS": args.servers, "ZBROKER_STATE_DIR": os.path.abspath("state")}
    start = time.monotonic()
    if status := subprocess.run([sys.executable, "-m", "zbroker", *words], env=env, check=False, **files).returncode:
        sys.exit(status)  # a traceback would hide the command's own message
    return time.monotonic() - start


def check_rows(args: LoadArgs, rows: list[tuple[int, float]]) -> None:
    """Checks the columns `n` and `celsius` of an export."""
    workload.check(rows, [(number, workload.reading(number)["celsius"]) for number in range(args.count)])


def to_csv(args: LoadArgs) -> dict[str, Any]:
    """Exports a topic as CSV."""
    with Path("out.csv").open("wb") as file:
        seconds = command(args, "consume", args.topic, "--from", "earliest", "--until-end", "--csv", stdout=file)
    with Path("out.csv").open(encoding="utf-8", newline="") as file:
        check_rows(args, [(int(row["n"]), float(row["celsius"])) for row in csv.DictReader(file)])
    return {"rate": args.count / seconds}


def to_parquet(args: LoadArgs) -> dict[str, Any]:
    """Exports a topic as Parquet."""
    from pyarrow.parquet import ParquetFile

    seconds = command(args, "consume", args.topic, "--from", "earliest", "--until-end", "--parquet", "out.parquet")
    columns = ParquetFile("out.parquet").read(["n", "celsius"]).to_pydict()
    check_rows(args, list(zip(columns["n"], columns["celsius"], strict=True)))
    return {"rate": args.count / seconds}


def bridge(args: LoadArgs) -> dict[str, Any]:
    """Writes a topic to a new table."""
    import psycopg

    options = ("--table", args.table, "--group", args.table, "--until-end")
    seconds = command(args, "bridge", f"topic:{args.topic}", f"sql:{args.url}", *options)
    with psycopg.connect(args.url) as database:
        check_rows(args, database.execute(f"select n, celsius::float8 from {args.table} order by n").fetchall())
        database.execute(f"drop table {args.table}")  # or it would be vacuumed during another measurement
    return {"rate": args.count / seconds}


def app(args: LoadArgs) -> dict[str, Any]:
    """Filters a topic with a stream app."""
    Path("doors.py").write_text(APP.format(topic=args.topic, sink=args.sink), encoding="utf-8")
    seconds = command(args, "app", "run", "doors.py", "--until-end")
    workload.check(numbers_in(args, args.sink), range(0, args.count, workload.DOOR_EVERY))
    return {"rate": args.count / seconds}


def large_json(args: LoadArgs) -> dict[str, Any]:
    """Produces one record of `size` bytes from a file, and returns the bytes a second."""
    with Admin(args.servers) as admin:
        admin.alter_topic(args.topic, max_batch="32MiB")
    piece = '{"celsius":175},'
    value, path = piece * (args.size // len(piece)), Path("large.json")
    path.write_text(json.dumps({"value": value}, indent=args.indent or None) + "\n", encoding="utf-8")
    with path.open("rb") as file:
        seconds = command(args, "produce", args.topic, "--json", stdin=file)
    with Consumer(args.servers, args.topic, start="earliest", until_end=True) as consumer:
        workload.check([record.value for record in consumer], [value.encode()])
    return {"rate": len(value) / seconds}


if __name__ == "__main__":
    ACTIONS = (
        latency_produce, latency_consume, latency_work, write, read, to_frame, to_csv, to_parquet, bridge, app,
        large_json,
    )  # fmt: skip
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, contextlib.chdir(folder):
        load.main({action.__name__: action for action in ACTIONS})
