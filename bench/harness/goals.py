"""A benchmark's goals, and whether results meet them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from bench.harness.results import Results, better


class Goal(NamedTuple):
    """A limit for zbroker's median. With `peer`, the limit is for that median divided by the peer's."""

    title: str
    case: str
    metric: str
    limit: float
    peer: str = ""

    @property
    def bound(self) -> str:
        """The limit in words."""
        return f"at {'least' if better(self.metric) > 0 else 'most'} {self.limit:g}"

    def is_met(self, value: float) -> bool:
        """Returns whether a measured value is within the limit."""
        return value >= self.limit if better(self.metric) > 0 else value <= self.limit


class Goals:
    """The goals of one scenario."""

    def __init__(self, scenario: str, *goals: Goal) -> None:
        self._scenario = scenario
        self._goals = goals

    def __iter__(self) -> Iterator[Goal]:
        return iter(self._goals)

    def measured(self, results: Results) -> Iterator[tuple[Goal, float]]:
        """Yields each goal whose figures the results have, with the value that its limit applies to."""
        for goal in self._goals:
            medians = {row.system: row.median for row in results.of(self._scenario, goal.case, goal.metric)}
            divisor = medians.get(goal.peer) if goal.peer else 1
            if "zbroker" in medians and divisor:
                yield goal, medians["zbroker"] / divisor

    def are_all_measured(self, results: Results) -> bool:
        """Returns whether the results have the figures of every goal."""
        return len(list(self.measured(results))) == len(self._goals)

    def judge(self, results: Results) -> int:
        """Prints each measured goal. Returns the exit status: 1 if a goal is missed, or a measurement has failed."""
        judged = list(self.measured(results))
        for goal, value in judged:
            print(f"{goal.title}: {value:.4g}, {goal.bound}{'' if goal.is_met(value) else ': MISSED'}")
        return 1 if results.failed or not all(goal.is_met(value) for goal, value in judged) else 0
