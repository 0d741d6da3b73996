"""What it costs to erase one of 11 keys in packed readings, on three nodes, while a device goes on writing.

    python -m bench.probes.erasing [--records N]
    python -m bench.probes.erasing --customers 1000 [--records N]

Rests and turns take two seconds instead of five minutes, so the time until all have finished is mostly work.

With `--customers`, it compares two reads of orders on one node: while one erasure of so many customers is pending, and
while one erasure for each of them is.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from zbroker import Admin, Consumer, Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.protocol.batch import encode_batch, stamp
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, wait_for

TOPIC = "readings"
KEYS = 11
CHUNK_RECORDS = 5000
START_MS = 1_700_000_000_000
PATIENCE_S = 900


def load(servers: str, records: int) -> str:
    """Restores the readings one to a batch, as devices write them, and returns the topic's id."""
    with BatchClient(servers, timeout=PATIENCE_S) as client:
        topic = client.begin_restore(TOPIC, {"retention": "forever", "segment_size": "16MiB"}, "1" * 32)
        for first in range(0, records, CHUNK_RECORDS):
            client.restore(topic, 0, b"".join(map(reading, range(first, min(first + CHUNK_RECORDS, records)))), first)
        client.end_restore(topic, {"retention": "forever"})
        return topic.topic_id


def reading(number: int) -> bytearray:
    """Returns the batch at an offset."""
    device, sequence = number % KEYS, number // KEYS
    value = b'{"kw":%.1f,"volts":%d,"state":"ok"}' % (number * 37 % 1000 / 10, 228 + number % 5)
    at = START_MS + sequence * 1000
    batch = encode_batch(
        [(0, b"inv%02d" % device, value, ())], base_timestamp=at, max_timestamp=at, producer_id=2**52 + device,
        producer_epoch=0, base_sequence=sequence,
    )  # fmt: skip
    stamp(batch, base_offset=number, append_time=at + number * 37 % 20, run_time=0, leader_epoch=0)
    return batch


def read_all(servers: str) -> tuple[int, float]:
    """Returns how many records a consumer gets, and the seconds of the fastest of three."""
    count, seconds = 0, []
    for _ in range(3):
        began = time.monotonic()
        with Consumer(servers, TOPIC, start="earliest", until_end=True) as consumer:
            count = sum(1 for _ in consumer)
        seconds.append(time.monotonic() - began)
    return count, min(seconds)


def settled_sizes(folders: list[Path]) -> dict[str, int]:
    """Waits until every sealed segment is packed, and returns the size of each segment of one replica."""
    wait_for(lambda: all(len(list(each.glob("*.log"))) == 1 for each in folders), PATIENCE_S, "packed segments")
    return {file.name: file.stat().st_size for file in folders[0].iterdir() if file.suffix in (".log", ".pack")}


def report(when: str, servers: str, sizes: dict[str, int], first_packs: list[str]) -> None:
    """Prints the sizes and the speed of reading. An erasure also has the active segment sealed and packed."""
    count, seconds = read_all(servers)
    total, packed = sum(sizes.values()) / 1e6, sum(sizes[name] for name in first_packs) / 1e6
    print(f"{when}: {total:.2f} MB, {packed:.2f} MB in the first packs; {count:,} records read in {seconds:.2f} s")


def measure(cluster: ClusterProcesses, servers: str, records: int) -> None:
    """Prints the figures."""
    topic_id = load(servers, records)
    folders = [node.data / "topics" / topic_id / "0" for node in cluster.nodes.values()]
    sizes = settled_sizes(folders)
    first_packs = [name for name in sizes if name.endswith(".pack")]
    report("before", servers, sizes, first_packs)
    slowest, writes = 0.0, 0
    with Producer(servers, linger_ms=0) as device:
        device.send(TOPIC, b"{}", key=b"live").result(60)
        began = time.monotonic()
        cluster.admin.erase_records(TOPIC, keys=["inv03"])
        print(f"answered in {time.monotonic() - began:.2f} s")
        while not all((each / "erased").exists() for each in folders):
            sent = time.monotonic()
            device.send(TOPIC, b"{}", key=b"live").result(60)
            slowest, writes = max(slowest, time.monotonic() - sent), writes + 1
            time.sleep(0.02)
    print(f"finished in {time.monotonic() - began:.0f} s; slowest of {writes:,} writes: {slowest * 1000:.0f} ms")
    report("after", servers, settled_sizes(folders), first_packs)


def fill_with_orders(servers: str, topic: str, records: int) -> None:
    """Writes small orders, about three for each customer."""
    with Producer(servers) as producer:
        for first in range(0, records, CHUNK_RECORDS):
            numbers = range(first, min(first + CHUNK_RECORDS, records))
            keys = [b"customer-%d" % (number * 7919 % (records // 3)) for number in numbers]
            producer.send_many(topic, [b'{"order":%d,"euros":12.5}' % number for number in numbers], keys).result()


def reading_cost(node: NodeProcess, servers: str, topic: str) -> tuple[int, float]:
    """Returns how many records a consumer gets, and the node's processor seconds for that."""
    process = psutil.Process(node.pid)
    before = sum(process.cpu_times()[:2])
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        count = sum(1 for _ in consumer)
    return count, sum(process.cpu_times()[:2]) - before


def compare(node: NodeProcess, servers: str, records: int, customers: int) -> None:
    """Prints the cost of reading after one erasure and after many, each the least of five reads."""
    keys = [f"customer-{number}" for number in range(customers)]
    with Admin(servers, timeout=PATIENCE_S) as admin, ThreadPoolExecutor(20) as pool:
        for topic in ("one", "many"):
            admin.create_topic(topic)
            fill_with_orders(servers, topic, records)
        admin.erase_records("one", keys=keys)
        list(pool.map(lambda key: admin.erase_records("many", keys=[key]), keys))
    reads = [[reading_cost(node, servers, topic) for topic in ("one", "many")] for _ in range(5)]
    (count, one), (same, many) = map(min, zip(*reads, strict=True))
    assert count == same
    print(f"{count:,} records: {one:.2f} s after one erasure, {many:.2f} s after {customers:,}; {many / one:.2f} times")


def main(arguments: Sequence[str] | None = None) -> None:
    """Starts the nodes, and measures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--customers", type=int)
    options = parser.parse_args(arguments)
    if options.customers:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            node = NodeProcess(Path(folder))
            try:
                compare(node, node.start(120).servers, options.records, options.customers)
            finally:
                node.close()
        return
    os.environ["_ZBROKER_PACK_REST_MS"] = "2000"
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        cluster = ClusterProcesses(Path(folder), session_timeout="6s")
        try:
            measure(cluster, cluster.start(120).servers, options.records)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
