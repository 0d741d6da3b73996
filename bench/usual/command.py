"""Measures the usual jobs with default settings, beside the peers' Python clients, and checks their results.

The systems take turns. The exit status is 1 if a measurement fails. To judge a change:

    python -m bench usual --peers none --against ../other-checkout --case sensor
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from bench.harness import keys
from bench.harness.results import Results, head
from bench.harness.session import Plan, Session
from bench.peers.zb import Checkout, ZBroker
from bench.report import table
from bench.report.figures import number
from bench.usual import cluster, sealed
from bench.usual.cases import CASES, SCENARIO
from bench.usual.page import lead, with_unit
from bench.usual.systems import PEERS, own


def main(argv: Sequence[str]) -> int:
    """Measures the chosen cases; returns 1 if anything failed."""
    args, found = arguments(argv), Results()
    keys.choose(args.cluster)
    drivers = [ZBroker(), Checkout(args.against.absolute())] if args.against else [ZBroker()]
    systems = list(map(cluster.own if args.cluster else own, drivers))
    for peer in args.peers:
        if why := peer.driver.why_not():
            print(f"skipped: {why}", flush=True)
            found.skip(peer.name, SCENARIO, "", why)
        else:
            systems.append(peer)
    plan = Plan(quick=args.quick, runs=args.runs or (1 if args.quick else 3))
    versions = {system.name: system.driver.version() for system in systems}
    found.head = head(["python -m bench usual", *argv], versions, quick=plan.quick, runs=plan.runs)

    def keep() -> None:
        if args.json:
            found.write(args.json)

    say = partial(print, flush=True)
    try:
        # A cluster starts anew for each turn, so its turn has all cases.
        Session(plan, systems, args.cases, found, say, keep, is_turn_one_case=not args.cluster).run()
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    keep()
    print("", *summary(found), *table.omissions(found), sep="\n")
    return 1 if found.failed else 0


def summary(results: Results) -> Iterator[str]:
    """Yields each case with every system's median, its spread, and the ratio of zbroker's median to it."""
    for case, metric in dict.fromkeys((row.case, row.metric) for row in results.rows):
        yield f"{case}: {metric}"
        mine = results.of(SCENARIO, case, metric, "zbroker")
        for row in results.of(SCENARIO, case, metric):
            spread = " to ".join(map(number, row.spread))
            ratio = f"zbroker is {lead(mine[0], row):.2f} times as fast" if mine and row not in mine else ""
            yield f"  {row.system:12} {with_unit(row):>20} {spread:>22}   {ratio}".rstrip()


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the chosen `cases` and `peers`."""
    case_names, peer_names = "; ".join(case.name for case in CASES), ",".join(PEERS)
    parser = argparse.ArgumentParser(
        "python -m bench usual", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peers", default="all", help=f"all, none, or some of {peer_names}")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="its nodes and clients take turns too")
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {case_names}")
    parser.add_argument("--runs", type=int, help="3; 1 with --quick")
    parser.add_argument("--quick", action="store_true", help="for development: small and cold; never published")
    parser.add_argument("--json", type=Path, help="where every value goes")
    others = parser.add_mutually_exclusive_group()
    others.add_argument("--sealed", action="store_true", help="the cases of a sensor's sealed segments instead")
    others.add_argument(
        "--cluster", action="store_true", help=f"four cases on three nodes with keys, beside {','.join(cluster.PEERS)}"
    )
    args = parser.parse_args(argv)
    if args.sealed and args.against:
        parser.error("--sealed measures only this checkout")
    known, peers = (cluster.CASES, cluster.PEERS) if args.cluster else (sealed.CASES if args.sealed else CASES, PEERS)
    args.cases = [case for case in known if args.case in case.name]
    if not args.cases:
        case_names = "; ".join(case.name for case in known)
        parser.error(f"no case has {args.case!r} in its name; there are: {case_names}")
    names = {"all": list(peers), "none": []}.get(args.peers, args.peers.split(","))
    if unknown := [name for name in names if name not in peers]:
        parser.error(f"there is no peer {', '.join(unknown)}; there are {','.join(peers)}")
    args.peers = [peers[name] for name in names]
    if args.runs is not None and args.runs < 1:
        parser.error("--runs must be above 0")
    return args
