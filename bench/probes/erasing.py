"""What it costs to erase one of 11 keys in packed readings, on three nodes, while a device goes on writing.

    python -m bench.probes.erasing [--records N]

Rests and turns take two seconds instead of five minutes, so the time until all have finished is mostly work.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from zbroker import Consumer, Producer
from zbroker.testing.nodes import ClusterProcesses, wait_for

TOPIC = "readings"
KEYS = 11
START_MS = 1_700_000_000_000
PATIENCE_S = 900


def load(servers: str, records: int) -> None:
    """Writes the readings one to a batch, as devices do."""
    with Producer(servers, batch_bytes=1, linger_ms=0) as producer:
        for number in range(records):
            value = b'{"kw":%.1f,"volts":%d,"state":"ok"}' % (number * 37 % 1000 / 10, 228 + number % 5)
            producer.send(TOPIC, value, key=b"inv%02d" % (number % KEYS), timestamp=START_MS + number // KEYS * 1000)


def read_all(servers: str) -> tuple[int, float]:
    """Returns how many records a consumer gets, and the seconds of the fastest of three."""
    count, seconds = 0, []
    for _ in range(3):
        began = time.monotonic()
        with Consumer(servers, TOPIC, start="earliest", until_end=True) as consumer:
            count = sum(1 for _ in consumer)
        seconds.append(time.monotonic() - began)
    return count, min(seconds)


def settled_size(folders: list[Path]) -> float:
    """Waits until every sealed segment is packed, and returns the MB of the topic's largest replica."""
    wait_for(lambda: all(len(list(each.glob("*.log"))) == 1 for each in folders), PATIENCE_S, "packed segments")
    return max(sum(file.stat().st_size for file in each.iterdir()) for each in folders) / 1e6


def measure(cluster: ClusterProcesses, servers: str, records: int) -> None:
    """Prints the figures."""
    cluster.admin.create_topic(TOPIC, 1, retention="forever", segment_size="16MiB")
    topic_id = cluster.admin.describe_topic(TOPIC).topic_id
    folders = [node.data / "topics" / topic_id / "0" for node in cluster.nodes.values()]
    load(servers, records)
    print(f"before: {settled_size(folders):.1f} MB, {{:,}} records read in {{:.2f}} s".format(*read_all(servers)))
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
    print(f"after: {settled_size(folders):.1f} MB, {{:,}} records read in {{:.2f}} s".format(*read_all(servers)))


def main(arguments: Sequence[str] | None = None) -> None:
    """Starts the nodes, and measures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=1_000_000)
    options = parser.parse_args(arguments)
    os.environ["_ZBROKER_PACK_REST_MS"] = "2000"
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        cluster = ClusterProcesses(Path(folder), session_timeout="6s")
        try:
            measure(cluster, cluster.start(120).servers, options.records)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
