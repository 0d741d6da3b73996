"""The memory and the disk writes of a whole plant on one box.

    python -m bench.probes.box [--hours 25] [--warm-up 30] [--seconds 120] [--json FILE]

A node runs three views with `every: 10s`, an archive, a bridge to SQLite, notifications and the web server as
services, beside a console. A page is open at both servers. The parts first deal with a history, of which the archive
writes a day's file. Then ten readings arrive each second. The memory is PSS, which divides a shared page among its
processes, so run no other Python meanwhile. The writes are those of a loop device with ext4. The status is 1 if the
memory misses its goal, or grows. It needs root, the extras of all parts, and pandas, which a Raspberry Pi often has.
"""

from __future__ import annotations

import argparse
import compileall
import importlib.util
import itertools
import os
import sys
from pathlib import Path

from bench.harness import results
from bench.harness.worker import ROOT
from bench.peers.base import Client, resident
from bench.probes.box import page, plant
from bench.probes.web import peak_memory_mib
from bench.wear import device
from bench.wear.command import DAY_S, send_paced
from zbroker import __version__

GOAL_MIB = 400
GROWTH_MAX_MIB = 8


def measure(hours: int, warm_up: int, seconds: int) -> dict[tuple[str, str], float]:
    """Returns the figures by part and metric."""
    topics = itertools.repeat(plant.TOPIC)
    with device.mounted() as disk, plant.running(disk.folder, hours * 3600 * plant.RATE) as box:
        send_paced(box.send, topics, plant.RATE, warm_up)
        disk.sync()  # or the kernel would write the history during the measurement
        written = disk.written()
        first = sum(box.memory().values())
        late_s = send_paced(box.send, topics, plant.RATE, seconds)
        disk.sync()
        written = disk.written() - written
        memory = box.memory()
        figures = {(name, page.MEMORY): mib for name, mib in memory.items()}
        archive = box.parts()["archive"]
        figures["archive", page.PEAK] = peak_memory_mib(archive) - resident(archive)
        box.check()
    last = sum(memory.values())
    figures[page.WHOLE, page.MEMORY] = last
    figures[page.WHOLE, page.GROWTH] = last - first
    figures[page.WHOLE, page.WRITES] = written / (seconds + late_s) * DAY_S / 1e9
    return figures


def main() -> int:
    """Measures once, and prints the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=int, default=page.HOURS, help="of history; more than 24")
    parser.add_argument("--warm-up", type=int, default=30, metavar="SECONDS")
    parser.add_argument("--seconds", type=int, default=page.SECONDS, help="how long to measure")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args()
    if args.hours <= 24 or args.seconds < 1 or args.warm_up < 0:
        parser.error("--hours must be above 24, for the archive's file; --seconds above 0; --warm-up at least 0")
    if (why := device.why_not()) is not None:
        raise SystemExit(f"the probe cannot run: {why}")
    if importlib.util.find_spec("pandas") is None:
        raise SystemExit("the probe needs pandas, which must not make the plant larger: pip install pandas")
    compileall.compile_dir(ROOT / "zbroker", quiet=1)  # as pip does; a process that compiles keeps more memory
    os.environ["_ZBROKER_PACK_REST_MS"] = "0"  # so that the history is packed at once
    command = [page.COMMAND, *sys.argv[1:]]
    head = results.head(command, {"zbroker": __version__}, runs=1, hours=args.hours, seconds=args.seconds)
    found = results.Results(head)
    figures = measure(args.hours, args.warm_up, args.seconds)
    for (name, metric), value in figures.items():
        found.add("box", name, "zbroker", Client("zbroker", (), frozenset()), metric, value)
        print(f"{name:18}{value:8.1f} {metric}")
    if args.json:
        found.write(args.json)
    if figures[page.WHOLE, page.MEMORY] > GOAL_MIB or figures[page.WHOLE, page.GROWTH] > GROWTH_MAX_MIB:
        print(f"MISSED: the goal is {GOAL_MIB} MiB, and a growth of at most {GROWTH_MAX_MIB} MiB")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
