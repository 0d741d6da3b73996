"""Loads of Parquet files that have failed halfway, and a sensor's topic of several segments, of the tenth release.

`cellar.py FOLDER` leaves there: `data`, the folder of a stopped node; `backup`; `files`, whose loads have begun;
`changed`, the same files with another first row; and `kept.json`, with the loaded values and the readings' arrivals.
"""

import json
import shutil
import sys
import tempfile
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

from zbroker import Producer
from zbroker.backup import backup

sys.path.append(str(Path(__file__).parents[2]))  # a release runs this program without `tests` on its path
from released.clocks import node_at
from support.bridges import stored
from support.command_line import CommandLine

BEGIN = 1_767_225_600_000
STOPPED_AT = BEGIN + 3_600_000
ROWS, LOADED = 7, 4
LOADS = {
    "index": ["index.parquet", "--key-field", "n"],
    "int96": ["int96.parquet", "--time-field", "time", "--time-zone", "Europe/Berlin"],
    "decimals": ["decimals.parquet"],
    "variant": ["variant.parquet"],
    "hive": ["hive/site=north/part-0.parquet"],
    "query": ["query.parquet"],
}
"""For each topic, the file and the options of its load. The column `n` numbers each file's rows."""
READINGS = 400


def write_files(node, folder, numbers):
    """Writes the kinds of files whose rows the release converts with a loss, so that later releases will differ."""
    import duckdb
    import pandas as pd

    folder.mkdir()
    frame = pd.DataFrame({"n": numbers})
    frame.set_axis(pd.RangeIndex(1001, 1001 + ROWS, name="cask")).to_parquet(folder / "index.parquet")
    times = pd.date_range("2025-07-01 12:00", periods=ROWS, freq="h", tz="Europe/Berlin")
    frame.assign(time=times).to_parquet(folder / "int96.parquet", flavor="spark")
    amounts = [Decimal("1234567.123456789012345678") + number for number in numbers]
    frame.assign(amount=amounts, price=Decimal("12.50")).to_parquet(folder / "decimals.parquet")
    frame.assign(site="north").to_parquet(
        folder / "hive", partition_cols=["site"], basename_template="part-{i}.parquet"
    )
    variants = f"select n, {{'rack': n}}::variant as details from unnest({numbers}) as numbers(n)"
    duckdb.sql(variants).write_parquet(str(folder / "variant.parquet"))

    topic = node.admin.create_topic(f"for-{folder.name}", retention="forever").name
    with Producer(node.servers, serializer="json") as producer:
        for number in numbers:
            producer.send(topic, {"n": number, "door": {"open": True}}, "cask", timestamp=BEGIN + number)
    statement = f'select * from "{topic}" order by _offset'
    CommandLine()("query", statement, "--parquet", str(folder / "query.parquet"), "--servers", node.servers)


def load(servers, topic, folder, status=0):
    """Runs a topic's load, and returns what the command says."""
    file, *options = LOADS[topic]
    arguments = [topic, "--parquet", str(folder / file), *options, "--once", "stock", "--servers", servers]
    return CommandLine()("produce", *arguments, status=status)


def begin_load(servers, topic, folder):
    """Commits `LOADED` rows, and fails after it has sent two more. Returns the committed values."""
    from zbroker.cli.loading.parquet_loading import send_rows

    def send_and_fail(rows, sender, schema):
        send_rows(rows, sender, schema)
        if rows.lines[-1] > LOADED:
            sender._transactional.flush()
            raise OSError("the disk is gone")

    with (
        patch("zbroker.formats.parquet_file.BATCH_ROWS", 2),
        patch("zbroker.cli.loading.file_once.COMMIT_INTERVAL_S", 0),
        patch("zbroker.cli.loading.parquet_loading.send_rows", send_and_fail),
    ):
        assert f"{LOADED} records stored" in load(servers, topic, folder, status=1)
    assert len(stored(servers, topic, isolation="uncommitted")) == LOADED + 2
    return [record.value.decode() for record in stored(servers, topic)]


def reading(number):
    """Returns a reading's value, key, timestamp and headers. A few readings are late, or lack a part."""
    value = json.dumps({"n": number, "celsius": 11 + number * 7 % 23 / 10}).encode()
    timestamp = BEGIN + (number - 45 if number % 50 == 49 else number) * 1000
    headers = (("battery", b"low"),) if number % 30 == 0 else ()
    return None if number == 77 else value, None if number == 78 else b"probe", timestamp, headers


def send_reading(producer, number):
    value, key, timestamp, headers = reading(number)
    return producer.send("sensor", value, key, timestamp=timestamp, headers=headers)


def send_singly(servers, numbers):
    with Producer(servers) as producer:
        for number in numbers:
            send_reading(producer, number).result()


def fill_sensor(servers):
    """Sends each reading in its own batch, but for a compressed upload between two runs of the sensor."""
    send_singly(servers, range(150))
    with Producer(servers, compression="zstd", linger_ms=1000) as producer:
        for number in range(150, 180):
            send_reading(producer, number)
    send_singly(servers, range(180, READINGS))


def main(target):
    target.mkdir()
    with tempfile.TemporaryDirectory() as scratch, node_at(STOPPED_AT, Path(scratch), key="") as node:
        node.admin.create_topic("sensor", 1, retention="forever", segment_size="12KiB")
        fill_sensor(node.servers)
        assert len(list(node.data.glob("topics/*/0/*.log"))) == 5, "four segments must be sealed"
        kept = {"arrivals": [record.arrival for record in stored(node.servers, "sensor")]}
        write_files(node, target / "files", list(range(ROWS)))
        write_files(node, target / "changed", [ROWS, *range(1, ROWS)])
        node.admin.create_topics(list(LOADS), retention="forever")
        kept["loaded"] = {topic: begin_load(node.servers, topic, target / "files") for topic in LOADS}
        backup(node.servers, target / "backup")
        node.stop()
        shutil.copytree(node.data, target / "data", ignore=shutil.ignore_patterns("reserve*", "spares"))
    (target / "kept.json").write_text(json.dumps(kept))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
