"""How long records wait for their acknowledgements on a slow card, with a topic for each of 200 devices.

    python -m bench card [--case TEXT] [--runs N] [--source CHECKOUT] [--json FILE]

Each device sends its first record, all at once. Later the devices together send 200 records a second. The topics have
the default settings. The status is 1 if a goal is missed. The throttled device needs root.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.card import cards
from bench.harness import results
from bench.harness.worker import ROOT, BenchError
from bench.peers.base import Client
from zbroker import Admin, Consumer, Producer, __version__
from zbroker.testing.nodes import ClusterProcesses

TOPICS = [f"device-{number}" for number in range(200)]
RATE = 200
SECONDS = 25
"""Long enough to fill half of the journal, so that its segments are flushed during the measurement."""
FIRST, ALARMS, MEDIAN, TAIL = "first records s", "false alarms", "p50 ms", "p99 ms"
GOALS = {FIRST: 15, ALARMS: 0, MEDIAN: 40, TAIL: 200}
ALARM_WORDS = ("is not in sync", "there is no controller", "has not finished a write", "is fenced")


class Case(NamedTuple):
    """A cluster on one kind of card."""

    name: str
    nodes: int
    card: cards.Card
    only_first_records: bool = False


CASES = (
    Case("model, 10 ms a flush, one node", 1, partial(cards.model, flush_ms=10)),
    Case("model, 10 ms a flush, three nodes", 3, partial(cards.model, flush_ms=10)),
    Case("model, 20 ms a flush, three nodes", 3, partial(cards.model, flush_ms=20), only_first_records=True),
    Case(f"device, {cards.WRITES_A_SECOND} writes/s, three nodes", 3, cards.throttled),
)


def main(argv: Sequence[str]) -> int:
    """Measures the cases in turn, and prints their medians. Returns 1 if a goal is missed."""
    args = _arguments(argv)
    cases = [case for case in CASES if args.case in case.name]
    if (why := cards.why_not_throttled()) is not None:
        print(f"skipped the throttled device: {why}")
        cases = [case for case in cases if case.card is not cards.throttled]
    if not cases:
        raise SystemExit(f"no case is left; there are: {'; '.join(case.name for case in CASES)}")
    found = results.Results(results.head(["python -m bench card", *argv], {"zbroker": __version__}, runs=args.runs))
    found.head["commit"] = results.commit(args.source)
    with cards.on_python_path(args.source.absolute()):
        for case in cases * args.runs:
            for metric, value in _measure(case).items():
                found.add("card", case.name, "zbroker", Client("zbroker", (), frozenset()), metric, value)
    if args.json:
        found.write(args.json)
    missed = [row for row in found.rows if row.median > GOALS.get(row.metric, row.median)]
    for row in found.rows:
        print(f"{row.case:38}{row.metric:18}{row.median:8.1f}  {row.values}{'  MISSED' * (row in missed)}")
    return 1 if missed else 0


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench card", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--case", default="", help="only cases whose name has this in it")
    parser.add_argument("--runs", type=int, default=3, help="3")
    parser.add_argument("--source", type=Path, default=ROOT, metavar="CHECKOUT", help="whose nodes to run")
    parser.add_argument("--json", type=Path, help="where every value goes")
    return parser.parse_args(argv)


def _measure(case: Case) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        cluster = ClusterProcesses(Path(folder), case.nodes, session_timeout="5s")
        with case.card(cluster), cluster, Producer(cluster.servers, linger_ms=0, delivery_timeout=300) as producer:
            with Admin(cluster.servers, timeout=60) as admin:
                admin.create_topics(TOPICS)
            cluster.wait_until_healed(90)
            alarms = _count_alarms(cluster)
            figures = {FIRST: _send_to_all(producer)}
            _send_to_all(producer)
            waits = [] if case.only_first_records else _send_paced(producer)
            _check_stored(cluster, 2 * len(TOPICS) + len(waits))
            figures[ALARMS] = _count_alarms(cluster) - alarms
    if waits:
        figures |= {MEDIAN: statistics.median(waits), TAIL: statistics.quantiles(waits, n=100)[98]}
    return figures


def _send_to_all(producer: Producer) -> float:
    """Sends a record to each topic, and returns the seconds until all are acknowledged."""
    began = time.monotonic()
    for delivery in [producer.send(topic, b"21.5") for topic in TOPICS]:
        delivery.result()
    return time.monotonic() - began


def _send_paced(producer: Producer) -> list[float]:
    """Returns each record's milliseconds from when it was due until it was acknowledged."""
    waits = []

    def on_delivery(due: float, *_: object) -> None:
        waits.append((time.monotonic() - due) * 1000)

    began = time.monotonic()
    for number in range(RATE * SECONDS):
        due = began + number / RATE
        time.sleep(max(0.0, due - time.monotonic()))
        producer.send(TOPICS[number % len(TOPICS)], b"21.5", on_delivery=partial(on_delivery, due))
    producer.flush()
    return waits


def _check_stored(cluster: ClusterProcesses, sent: int) -> None:
    with Consumer(cluster.servers, *TOPICS, start="earliest", until_end=True) as consumer:
        stored = sum(1 for _ in consumer)
    if stored != sent:
        raise BenchError(f"{sent} records were sent, and {stored} are stored")


def _count_alarms(cluster: ClusterProcesses) -> int:
    lines = [line for node in cluster.nodes.values() for line in node.said().splitlines() if "solved" not in line]
    return sum(any(words in line for words in ALARM_WORDS) for line in lines)
