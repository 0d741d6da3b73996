"""How much a node writes to its disk in a day under small loads, beside the goal for each load.

    python -m bench wear [--case TEXT] [--peers nats,redis|none|all] [--seconds N] [--warm-up N] [--mount OPTIONS]
                         [--sync-every N]

Each load runs on a new ext4 file system in a loop device, all at the same time. The figures are the device's, so they
include the file system's journal. Records have 100 bytes, except for the readings of the views and the bridge, whose
files are on the device too. The status is 1 if zbroker misses a goal. It needs root.
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from bench.harness.worker import BenchError
from bench.peers.facts import missing
from bench.wear import device, loads, peers
from bench.wear.loads import LOADS, Load, Send

DAY_S = 86_400
LATE_MAX_S = 5


def main(argv: Sequence[str]) -> int:
    """Measures the loads and prints the table. Returns 1 if a goal is missed, or a measurement fails."""
    args = _arguments(argv)
    chosen = [load for load in LOADS if args.case in load.name]
    if not chosen:
        raise SystemExit(f"no load has {args.case!r} in its name; there are: {'; '.join(load.name for load in LOADS)}")
    if (why := device.why_not()) is not None:
        raise SystemExit(f"the wear benchmark cannot run: {why}")
    systems = ["zbroker", *_installed(args.peers)]
    status = 0
    print(f"the kernel writes its cache back after {device.writeback_seconds()} s")
    print(f"{'GB a day':52}{'goal':>8}" + "".join(f"{system:>10}" for system in systems), flush=True)
    with ThreadPoolExecutor(len(chosen) * len(systems)) as pool:
        rows = {load: [pool.submit(_measure, system, load, args) for system in systems] for load in chosen}
        for load, row in rows.items():
            line = f"{load.name:52}{load.goal_gb:8.2f}" + "".join(map(_cell, row))
            if errors := [repr(future.exception()) for future in row if future.exception() is not None]:
                line += f"  {'; '.join(errors)}"
                status = 1
            elif (row[0].result() or 0) > load.goal_gb:
                line += "  MISSED"
                status = 1
            print(line, flush=True)
    return status


def _installed(words: str) -> list[str]:
    """Returns the named peers that are installed, and says why the others are skipped."""
    wanted = {"all": list(peers.NAMES), "none": []}.get(words, words.split(","))
    installed = []
    for name in wanted:
        if name not in peers.NAMES:
            raise SystemExit(f"there is no peer {name}; there are {', '.join(peers.NAMES)}")
        if (why := missing(name)) is None:
            installed.append(name)
        else:
            print(f"skipped: {why}", flush=True)
    return installed


def _cell(measurement: Future[float | None]) -> str:
    """Waits for a measurement, and returns its cell of the table."""
    if measurement.exception() is not None:
        return f"{'failed':>10}"
    figure = measurement.result()
    return f"{'-':>10}" if figure is None else f"{figure:10.3f}"


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench wear", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--case", default="", help="only loads whose name has this in it")
    parser.add_argument("--peers", default="all", help="nats,redis, all or none")
    parser.add_argument("--seconds", type=int, default=300, help="how long to measure: 300; best in whole minutes")
    parser.add_argument("--warm-up", type=int, default=90, metavar="SECONDS", help="of load before that: 90")
    parser.add_argument("--mount", default="defaults", metavar="OPTIONS", help="of ext4, such as commit=60")
    parser.add_argument("--sync-every", type=int, metavar="SECONDS", help="imitates a kernel that writes back so soon")
    args = parser.parse_args(argv)
    if args.seconds < 1 or args.warm_up < 0 or (args.sync_every is not None and args.sync_every < 1):
        parser.error("--seconds and --sync-every are at least 1, and --warm-up at least 0")
    return args


def _measure(system: str, load: Load, args: argparse.Namespace) -> float | None:
    """Returns the GB a day that a system writes to its device under a load; None if it cannot do that work."""
    if system != "zbroker" and load.reader in ("app", "views", "bridge"):
        return None
    running = loads.zbroker if system == "zbroker" else partial(peers.running, system)
    with device.mounted(args.mount) as disk, running(disk.folder, load) as send:
        for topic in load.topic_names:
            send(topic)  # creates the topic's files
        topics = itertools.cycle(load.topic_names)
        send_paced(send, topics, load.rate, args.warm_up)
        disk.sync()  # or the kernel would write the files of the start during the measurement
        before = disk.written()
        with disk.synced_every(args.sync_every):
            late_s = send_paced(send, topics, load.rate, args.seconds)
        if late_s > LATE_MAX_S:
            raise BenchError(f"the machine is too busy: {system} took {late_s:.0f} s too long for {load.name}")
        return float((disk.written() - before) / args.seconds * DAY_S / 1e9)


def send_paced(send: Send, topics: Iterator[str], rate: int, seconds: int) -> float:
    """Sends `rate` records a second to the topics in turn, for so many seconds. Returns how much longer it took."""
    began = time.monotonic()
    for number in range(rate * seconds):
        time.sleep(max(0, began + number / rate - time.monotonic()))
        send(next(topics))
    left = began + seconds - time.monotonic()
    time.sleep(max(0, left))
    return max(0, -left)
