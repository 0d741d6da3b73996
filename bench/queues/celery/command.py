"""Measures Celery on zbroker beside Celery on Redis, which runs with `appendfsync always` and without.

The systems take turns. The exit status is 1 if a task was lost or repeated, or if zbroker misses a goal. It needs
Linux, the extra `celery`, and `bench/peers/install redis celery`.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import importlib.util
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from bench.harness import keys
from bench.harness.command import new_parser, recording
from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.peers.base import Client
from bench.peers.facts import debian_version, missing, package
from bench.queues.celery import goals
from bench.queues.celery.site import Site
from bench.report import table
from bench.report.figures import number

CLIENT = Client("Celery", (), frozenset(), python=True)


class Size(NamedTuple):
    """How much is measured. `warm_up`, `tasks` and `lone` are numbers of tasks."""

    runs: int
    warm_up: int
    tasks: int
    lone: int
    idle_s: float


FULL = Size(runs=3, warm_up=300, tasks=1000, lone=100, idle_s=goals.IDLE_S)
QUICK = Size(runs=1, warm_up=20, tasks=100, lone=10, idle_s=5)


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed or missed its goal."""
    args, found = arguments(argv), Results()
    size = QUICK if args.quick else FULL
    keys.choose(False)
    versions = installed(found, with_peers=args.peers != "none")
    found.head = head(["python -m bench queues celery", *argv], versions, quick=args.quick, **size._asdict())
    sites = (Site(system, setting) for setting in goals.SETTINGS for system in versions)
    with recording(found, args.json):
        try:
            with contextlib.ExitStack() as stack:
                measure([stack.enter_context(site) for site in sites], size, found)
        except BenchError as error:
            found.fail("", goals.SCENARIO, "", str(error))
    print()
    for case, metric in dict.fromkeys((row.case, row.metric) for row in found.rows):
        cells = (f"{row.system} {number(row.median):<8}" for row in found.of(goals.SCENARIO, case, metric))
        print(f"{case:17} {metric:37}", *cells)
    print(*table.omissions(found), sep="\n")
    return goals.GOALS.judge(found)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says."""
    parser = new_parser("queues celery", __doc__, quick="one short run")
    parser.add_argument("--peers", choices=["all", "none"], default="all")
    args = parser.parse_args(argv)
    if not importlib.util.find_spec("celery"):
        parser.error("Celery on zbroker needs the extra `celery`")
    return args


def installed(found: Results, *, with_peers: bool) -> dict[str, str]:
    """Returns the versions of the systems that take part. Peers that are not installed are noted as skipped."""
    versions = {goals.OWN: ", ".join(f"{name} {importlib.metadata.version(name)}" for name in ("celery", "kombu"))}
    if with_peers and (why := missing("redis") or missing("celery")):
        found.skip(goals.FLUSHED, goals.SCENARIO, "", why)
    elif with_peers:
        libraries = ", ".join(package("celery", name) for name in ("celery", "kombu", "redis", "hiredis"))
        versions |= dict.fromkeys((goals.FLUSHED, goals.UNFLUSHED), f"{debian_version('redis-server')}; {libraries}")
    return versions


def measure(sites: Sequence[Site], size: Size, found: Results) -> None:
    """Starts the sites, warms them up, and adds all figures to the results."""

    def add(site: Site, figures: Mapping[str, float]) -> None:
        for metric, value in figures.items():
            found.add(goals.SCENARIO, site.setting, site.system, CLIENT, metric, value)

    for site in sites:
        site.start()
    for site in sites:
        with named(site):
            site.run_tasks(size.warm_up)
    for run in range(size.runs):
        began = time.monotonic()
        for site in sites:
            with named(site):
                add(site, site.stream(size.tasks) | site.backlog(size.tasks) | site.lone(size.lone))
        print(f"run {run + 1} of {size.runs}: took {time.monotonic() - began:.0f} s", flush=True)
    for site, figures in zip(sites, idle(sites, size.idle_s), strict=True):
        add(site, figures)


def idle(sites: Sequence[Site], seconds: float) -> Iterator[dict[str, float]]:
    """Yields what each site does without tasks. Idle sites hardly disturb each other, so they share the wait."""
    time.sleep(1)  # for the last task's acknowledgement
    before = [(site.requests_for_tasks(), time.monotonic(), sum(site.cpu_seconds().values())) for site in sites]
    for site, (requests, start, cpu) in zip(sites, before, strict=True):
        time.sleep(max(0, start + seconds - time.monotonic()))
        used = sum(site.cpu_seconds().values()) - cpu  # first, since counting the requests takes CPU time
        yield {goals.POLLS: site.requests_for_tasks() - requests, goals.IDLE_CPU: 1000 * used / seconds}


@contextlib.contextmanager
def named(site: Site) -> Iterator[None]:
    """Says in an error which site it is from."""
    try:
        yield
    except BenchError as error:
        raise BenchError(f"{site.system}, {site.setting}: {error}") from error
