"""The command of a probe that measures CPU time in turn with an earlier checkout, and judges its goals."""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.harness.goals import Goals
from bench.harness.results import Results
from bench.harness.worker import BenchError
from bench.peers.base import Client
from bench.peers.zb import Checkout
from bench.report import table

OWN, BASE = "zbroker", Checkout.name
CPU = "CPU ms"

Systems = Mapping[str, Mapping[str, str]]
"""By system, the environment variables with which a process imports it."""
Figure = tuple[str, str, str, float]
"""A case, a system, a metric, and one run's value."""


class Comparison(NamedTuple):
    """A probe.

    Attributes:
        figures: yields the figures, given an empty folder, the systems, the size, and the number of runs.
        release: the version that the goals compare with.
        size_option: the option that sets the size.
        size: the default size.
    """

    scenario: str
    goals: Goals
    figures: Callable[[Path, Systems, int, int], Iterable[Figure]]
    release: str
    size_option: str
    size: int

    def measure(self, size: int, runs: int, against: Path | None) -> Results:
        """Returns all figures, or those before the first failure."""
        found = Results()
        systems = {OWN: {}} | ({BASE: Checkout(against.absolute()).env} if against else {})
        with tempfile.TemporaryDirectory(prefix=f"bench-{self.scenario}-") as folder:
            try:
                for case, system, metric, value in self.figures(Path(folder), systems, size, runs):
                    found.add(self.scenario, case, system, Client(system, (), frozenset(), python=True), metric, value)
            except BenchError as error:
                found.fail(OWN, self.scenario, "", str(error))
        return found

    def main(self, description: str | None, argv: Sequence[str] | None = None) -> int:
        """Prints the figures and the goals, and returns the exit status."""
        parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.add_argument(
            "--against", type=Path, metavar="CHECKOUT", help=f"of {self.release}; without it, not all goals are judged"
        )
        parser.add_argument(self.size_option, type=int, default=self.size, dest="size", metavar="N")
        parser.add_argument("--runs", type=int, default=3)
        args = parser.parse_args(argv)
        found = self.measure(args.size, args.runs, args.against)
        print(*table.medians(found), *table.omissions(found), sep="\n")
        return self.goals.judge(found)
