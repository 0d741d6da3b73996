"""An outbox's rates, disk writes and memory, beside the targets.

    python -m bench.probes.outbox [--records 1000000] [--lone 1000] [--folder FOLDER]

Records have 100 bytes and one of 100 keys, and are sent one by one to a topic with four partitions. One process saves
them while no node answers, and another uploads them. The topic must then hold exactly these records. Memory is compared
with that for a tenth of the records. A lone record is saved before the next is sent. Its writes are those that Linux
counts for the process, so the folder must be on a disk. The node and the producer share the machine. The status is 1 if
a target is missed.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from zbroker import Producer
from zbroker.testing.nodes import NodeProcess, free_ports, running_node

RATE_MIN = 50_000
LONE_KB_MAX = 12
MEMORY_GROWTH_MAX = 1.1
BUFFER_BYTES = 4 << 20
"""A loop that outruns the disk fills the buffer. The default's 64 MiB would hide what waiting records cost."""
VALUE = b"x" * 100
KEYS = [b"sensor-%d" % number for number in range(100)]


class Figures(NamedTuple):
    records_a_second: float
    cpu_us: float
    written_kb: float
    peak_mib: float


def proc_number(file: str, name: str) -> int:
    return int(re.findall(rf"(?m)^{name}:\s*(\d+)", Path("/proc/self", file).read_text())[0])


def stream(producer: Producer, topic: str, count: int) -> None:
    for number in range(count):
        producer.send(topic, VALUE, KEYS[number % 100])
    producer.flush()


def upload(producer: Producer, _topic: str, _count: int) -> None:
    producer.drain()


def lone(producer: Producer, topic: str, count: int) -> None:
    for number in range(count):
        producer.send(topic, VALUE, KEYS[number % 100]).result()


def lone_and_uploaded(producer: Producer, topic: str, count: int) -> None:
    for number in range(count):
        producer.send(topic, VALUE, KEYS[number % 100])
        producer.drain()


Work = Callable[[Producer, str, int], None]


def run(work: Work, servers: str, file: Path | None, topic: str, count: int) -> Figures:
    logging.disable(logging.WARNING)
    import zbroker.client.outbox.outbox  # noqa: F401  (not on the clock)

    began, cpu, written = time.monotonic(), time.process_time(), proc_number("io", "write_bytes")
    producer = Producer(servers, outbox=file, buffer_bytes=BUFFER_BYTES)
    work(producer, topic, count)
    figures = Figures(
        count / (time.monotonic() - began),
        (time.process_time() - cpu) / count * 1e6,
        (proc_number("io", "write_bytes") - written) / count / 1000,
        proc_number("status", "VmHWM") / 1024,
    )
    producer.close(0)
    return figures


def measure(work: Work, servers: str, file: Path | None, topic: str, count: int) -> Figures:
    """Runs some work in a new process, so that its memory and its writes are its own."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(run, work, servers, file, topic, count).result()


def through_outbox(node: NodeProcess, folder: Path, count: int) -> tuple[Figures, Figures]:
    """Returns the figures of saving so many records, and of uploading them."""
    topic = f"records-{count}"
    node.admin.create_topic(topic, partitions=4)
    saving = measure(stream, f"127.0.0.1:{free_ports(1)}", folder / topic, topic, count)
    uploading = measure(upload, node.servers, folder / topic, topic, count)
    if (stored := sum(node.admin.offsets(topic).values())) != count:
        raise RuntimeError(f"{count} records were saved, and {stored} are stored")
    return saving, uploading


def report(what: str, figure: str, target: str, *, is_met: bool) -> bool:
    print(f"{what:24} {figure:44} {target}: {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def describe_rate(figures: Figures) -> str:
    return f"{figures.records_a_second:,.0f} /s, {figures.cpu_us:.1f} µs of CPU each"


def main(argv: Sequence[str]) -> int:
    """Measures, and returns 1 if a target is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench.probes.outbox", description=__doc__)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--lone", type=int, default=1000)
    parser.add_argument("--folder", help="where the files go; by default the folder for temporary files")
    args = parser.parse_args(argv)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    verdicts = []
    with tempfile.TemporaryDirectory(dir=args.folder) as name, running_node(Path(name, "node")) as node:
        folder = Path(name)
        node.admin.create_topic("other", partitions=4)
        print(f"{'without an outbox':24} {describe_rate(measure(stream, node.servers, None, 'other', args.records))}")
        few, many = (through_outbox(node, folder, count) for count in (args.records // 10, args.records))
        for way, small, large in zip(("into the outbox", "out of it"), few, many, strict=True):
            is_fast = large.records_a_second >= RATE_MIN
            verdicts.append(report(way, describe_rate(large), f"at least {RATE_MIN:,}", is_met=is_fast))
            memory = f"{large.peak_mib:.1f} MiB; {small.peak_mib:.1f} MiB with a tenth"
            is_flat = large.peak_mib <= small.peak_mib * MEMORY_GROWTH_MAX
            verdicts.append(report("  peak memory", memory, "the same within 10 %", is_met=is_flat))
        cases = {"offline": (lone, f"127.0.0.1:{free_ports(1)}"), "online": (lone_and_uploaded, node.servers)}
        for case, (work, servers) in cases.items():
            figures = measure(work, servers, folder / case, "other", args.lone)
            if not figures.written_kb:
                raise RuntimeError(f"Linux counts no writes in {folder}; name a folder on a disk with --folder")
            cost = f"{figures.written_kb:.1f} kB of writes, {figures.cpu_us:.0f} µs of CPU"
            is_small = figures.written_kb <= LONE_KB_MAX
            verdicts.append(report(f"a lone record, {case}", cost, f"at most {LONE_KB_MAX} kB", is_met=is_small))
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
