"""What archiving and queries cost, beside their targets.

    python -m bench history [--scale FACTOR] [--runs N]

Each figure is that of a process of its own, with all its threads. Rates leave out what the same process takes for an
empty topic. The node is not counted. The status is 1 if a median misses its target. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker import Admin, Producer
from zbroker.data.archive import files
from zbroker.data.archive.file_writer import write_file
from zbroker.testing.nodes import running_node

RECORDS = 2_000_000
DAYS = 1826
RECORDS_A_DAY = 8640
FIRST_DAY_MS = 1_609_459_200_000
DAY_MS = 86_400_000
SEND_AT_ONCE = 50_000

MEAN = "select _key, avg(celsius) from {} group by _key"
ONE_DAY = "select avg(celsius) from {} where _key = 'oven-3' and _timestamp::date = '2021-01-02'"

MEASURED = """
import json, sys, time
import duckdb, pyarrow.parquet
import zbroker, zbroker.data.bridge.parquet.sink, zbroker.data.queries.query, zbroker.data.queries.session
from zbroker.cli.root import cli

def bridge(*arguments):
    try:
        cli.main(["bridge", *arguments])
    except SystemExit as end:
        assert end.code == 0

def query(sql, servers, archive):
    assert zbroker.query(sql, servers=servers, archive=archive).fetchall() is not None

def alone(sql):
    connection = duckdb.connect()
    connection.execute("set enable_progress_bar = false")
    connection.sql(sql).fetchall()

began = time.process_time()
globals()[sys.argv[1]](*sys.argv[2:])
seconds = time.process_time() - began
peak = next(line for line in open("/proc/self/status") if line.startswith("VmHWM"))
print(json.dumps([seconds, int(peak.split()[1]) / 1024]))
"""


class Cost(NamedTuple):
    cpu_s: float
    memory_mib: float


class Figure(NamedTuple):
    name: str
    value: float
    least: float = 0
    most: float = float("inf")


def cost_of(*arguments: object) -> Cost:
    """Runs a function of `MEASURED` in a new Python."""
    done = subprocess.run([sys.executable, "-c", MEASURED, *map(str, arguments)], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return Cost(*json.loads(done.stdout))


def fill(servers: str, topic: str, count: int) -> None:
    """Sends readings of about 85 bytes, ten seconds apart."""
    chance = random.Random(1)
    reading = b'{"sensor":"oven-%d","celsius":%.1f,"humidity":%d,"door_open":false,"state":"baking"}'
    keys = [b"oven-%d" % (number % 10) for number in range(SEND_AT_ONCE)]
    values = [reading % (number % 10, chance.gauss(180, 2), chance.randint(30, 60)) for number in range(SEND_AT_ONCE)]
    with Producer(servers) as producer:
        for first in range(0, count, SEND_AT_ONCE):
            size = min(SEND_AT_ONCE, count - first)
            times = [FIRST_DAY_MS + 10_000 * number for number in range(first, first + size)]
            producer.send_many(topic, values[:size], keys[:size], timestamps=times).result()


def skip_days(admin: Admin, servers: str, topic: str, days: int) -> None:
    """Makes an empty topic's log begin at the offset that it has once the records of so many days have expired."""
    with Producer(servers) as producer:
        for _ in range(days):
            producer.send_many(topic, [b""] * RECORDS_A_DAY).result()
    admin.delete_records(topic, 0, days * RECORDS_A_DAY)


def shifted(table: pa.Table, column: str, amount: int) -> pa.Table:
    """Returns the table with an amount added to a column of integers or times."""
    values = pc.add(table[column].cast(pa.int64()), amount)
    return table.set_column(table.column_names.index(column), column, values.cast(table[column].type))


def repeat_day(folder: Path, days: int) -> None:
    """Makes years of files with consecutive offsets from a topic's only file, which has the last day's offsets."""
    (path,) = folder.glob("2*.parquet")
    table = pq.read_table(path)
    footer = table.schema.metadata[files.FOOTER_KEY]
    path.unlink()
    for day in range(days):
        moved = shifted(table, "_timestamp", day * DAY_MS)
        moved = shifted(moved, "_offset", (day + 1 - days) * RECORDS_A_DAY)
        date = files.day_of(FIRST_DAY_MS + day * DAY_MS)
        name = files.DataFile(date, 0, day + 1, 1, day * RECORDS_A_DAY, (day + 1) * RECORDS_A_DAY).name
        with (folder / name).open("wb") as file:
            write_file(file, table.schema, footer, [moved])


def measure(folder: Path, servers: str, run: int, records: int, days: int) -> list[Figure]:
    root = folder / f"archive{run}"

    def archive(topic: str) -> Cost:
        ends = (f"topic:{topic}", f"parquet:{root}")
        return cost_of("bridge", *ends, "--group", f"{topic}{run}", "--until-end", "--servers", servers)

    def query(sql: str, topic: str, location: object = "") -> Cost:
        return cost_of("query", sql.format(topic), servers, location)

    idle = archive("idle")
    small = archive("small")
    large = archive("large")
    idle_query = query(MEAN, "idle")
    small_query = query(MEAN, "small")
    large_query = query(MEAN, "large")
    archive("years")
    repeat_day(root / "years", days)
    one_day = query(ONE_DAY, "years", root)
    alone = cost_of("alone", ONE_DAY.format(f"read_parquet('{root}/years/2*.parquet')"))
    small_files = query(MEAN, "small", root)
    large_files = query(MEAN, "large", root)
    size = sum(path.stat().st_size for path in (root / "large").iterdir())
    return [
        Figure("archiving, records for each CPU second", records / (large.cpu_s - idle.cpu_s), least=200_000),
        Figure("archiving, MiB of memory", large.memory_mib, most=300),
        Figure("archiving, memory for ten times the data", large.memory_mib / small.memory_mib, most=1.25),
        Figure("archiving, bytes for each record", size / records),
        Figure("live query, records for each CPU second", records / (large_query.cpu_s - idle_query.cpu_s), 300_000),
        Figure("live query, MiB of memory", large_query.memory_mib),
        Figure("live query, memory for ten times the data", large_query.memory_mib / small_query.memory_mib, most=1.25),
        Figure("file query, memory for ten times the data", large_files.memory_mib / small_files.memory_mib, most=1.25),
        Figure("one day of five years, CPU seconds", one_day.cpu_s),
        Figure("one day of five years, times DuckDB alone", one_day.cpu_s / alone.cpu_s, most=2),
    ]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench history", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the numbers of records and days")
    parser.add_argument("--runs", type=int, default=3, help="3")
    args = parser.parse_args(argv)
    records = max(10, int(RECORDS * args.scale))
    days = max(2, int(DAYS * args.scale))
    counts = {"idle": 1, "small": records // 10, "large": records, "years": RECORDS_A_DAY}
    with tempfile.TemporaryDirectory() as folder, running_node(Path(folder, "node")) as node:
        with Admin(node.servers) as admin:
            for topic, count in counts.items():
                admin.create_topic(topic, fsync="never")
                if topic == "years":
                    skip_days(admin, node.servers, topic, days - 1)
                fill(node.servers, topic, count)
        runs = [measure(Path(folder), node.servers, run, records, days) for run in range(args.runs)]
    status = 0
    for figures in zip(*runs, strict=True):
        name, _, least, most = figures[0]
        value = statistics.median(figure.value for figure in figures)
        line = f"{name:44} {value:12,.2f}"
        if least:
            line += f"   target at least {least:,}"
        if most < float("inf"):
            line += f"   target at most {most:,}"
        if not least <= value <= most:
            line += "   MISSED"
            status = 1
        print(line)
    return status


if __name__ == "__main__":
    sys.exit(main())
