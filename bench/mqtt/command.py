"""Measures zbroker's MQTT server beside Mosquitto and NATS, each by default and at its most durable.

Each run of a case measures every system once, in turn, and the table gives medians. The exit status is 1 if a
measurement fails, or if zbroker misses a goal. A short look at one figure:

    python -m bench mqtt --systems zbroker --case devices --runs 1 --seconds 2
"""

from __future__ import annotations

import argparse
import resource
from collections.abc import Sequence
from pathlib import Path

from bench.harness import keys
from bench.harness.command import recording
from bench.harness.results import Results, head
from bench.harness.session import Plan, Session
from bench.mqtt import goals
from bench.mqtt.cases import CASES, CROWD, SCENARIO
from bench.mqtt.servers import SYSTEMS, MqttSystem
from bench.peers import fleet
from bench.peers.base import Unsupported
from bench.report import table

SECONDS = 6.0


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed or missed its goal."""
    args, found = arguments(argv), Results()
    try:
        fleet.build()
    except Unsupported as reason:
        raise SystemExit(str(reason)) from None
    keys.choose(False)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # servers and the generator inherit it
    systems = installed(args.systems, found)
    versions = {system.name: system.version() for system in systems}
    command = ["python -m bench mqtt", *argv]
    found.head = head(command, versions, runs=args.runs, seconds=args.seconds)
    with recording(found, args.json):
        for case in args.cases:
            runs = 1 if case.name == CROWD else args.runs  # memory hardly varies, and NATS takes long to get there
            plan = Plan(runs=runs, seconds=args.seconds)
            Session(plan, systems, [case], found, lambda line: print(line, flush=True)).run()
    print("", *table.lines(found), "", sep="\n")
    return goals.GOALS.judge(found)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the chosen `cases` and `systems`."""
    case_names, system_names = "; ".join(case.name for case in CASES), ",".join(SYSTEMS)
    parser = argparse.ArgumentParser(
        "python -m bench mqtt", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--systems", default=system_names, help="some of %(default)s")
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {case_names}")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="of 200 devices; other laps take a quarter")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    args.cases = [case for case in CASES if args.case in case.name]
    if not args.cases:
        parser.error(f"no case has {args.case!r} in its name; there are: {case_names}")
    args.systems = args.systems.split(",")
    if unknown := [name for name in args.systems if name not in SYSTEMS]:
        parser.error(f"there is no system {', '.join(unknown)}; there are {system_names}")
    if args.runs < 1 or args.seconds <= 0:
        parser.error("--runs and --seconds must be above 0")
    return args


def installed(names: Sequence[str], found: Results) -> list[MqttSystem]:
    """Returns the named systems that are installed, and notes the others as skipped."""
    systems = []
    for name in names:
        if why := SYSTEMS[name].why_not():
            print(f"skipped: {why}", flush=True)
            found.skip(name, SCENARIO, "", why)
        else:
            systems.append(SYSTEMS[name])
    return systems
