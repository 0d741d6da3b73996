"""Reads the journals that the group members of `zbroker.testing.members` write, and evaluates them for tests.

A *journal* here is a text file with a line for each event of one member, and has nothing to do with a node's journal. A
test kills or freezes members, and then asks which records no member has received, which were received twice, and how
long partitions have paused. Times are monotonic seconds, which are the same in every process of a machine.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple


class Run(NamedTuple):
    """Records that a member received together, from offset `first` up to but excluding `after`."""

    at: float
    partition: int
    first: int
    after: int


class Journal(NamedTuple):
    """The history of one group member.

    `runs` has a `Run` for each range of records that the member received. `entries` has all other events, as (kind,
    time, words) tuples.
    """

    name: str
    runs: list[Run]
    entries: list[tuple[str, float, list[str]]]

    def when(self, kind: str, after: float = 0.0) -> float | None:
        """Returns the time of the first entry of the given `kind` after the time `after`, or None if there is none."""
        return next((at for name, at, _ in self.entries if name == kind and at > after), None)

    def runs_between(self, since: float, until: float) -> list[Run]:
        """Returns the ranges of records (`Run`) that the member received between the times `since` and `until`."""
        return [run for run in self.runs if since < run.at < until]


class Duplicate(NamedTuple):
    """Offsets that were delivered twice, to the same member or to different members."""

    partition: int
    first: int
    after: int
    by: str
    before: str
    """The member that received the offsets first."""


def read_journal(name: str, path: Path) -> Journal:
    """Reads a member's journal. An incomplete last line is ignored."""
    journal = Journal(name, [], [])
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    for line in text.split("\n")[:-1]:
        kind, at, *words = line.split(" ")
        if kind == "got":
            partition, first, after = map(int, words)
            journal.runs.append(Run(float(at), partition, first, after))
        else:
            journal.entries.append((kind, float(at), words))
    return journal


def by_partition(journals: Iterable[Journal]) -> dict[int, list[tuple[Run, str]]]:
    """Returns the received ranges of records for each partition, as (`Run`, member name) pairs sorted by time."""
    found: dict[int, list[tuple[Run, str]]] = {}
    for journal in journals:
        for run in journal.runs:
            found.setdefault(run.partition, []).append((run, journal.name))
    for runs in found.values():
        runs.sort()
    return found


def missing(journals: Iterable[Journal], ends: Mapping[int, int]) -> list[tuple[int, int, int]]:
    """Returns the offset ranges that no member received, as (partition, first offset, exclusive end offset).

    Args:
        journals: the members' journals.
        ends: each partition's end offset.
    """
    found = []
    runs = by_partition(journals)
    for partition, end in sorted(ends.items()):
        reached = 0
        for first, after in sorted((run.first, run.after) for run, _ in runs.get(partition, [])):
            if first > reached:
                found.append((partition, reached, first))
            reached = max(reached, after)
        if reached < end:
            found.append((partition, reached, end))
    return found


def duplicates(journals: Iterable[Journal]) -> list[Duplicate]:
    """Returns the offset ranges that were delivered more than once."""
    found = []
    for partition, runs in by_partition(journals).items():
        had: list[tuple[int, int, str]] = []
        for run, name in runs:
            for first, after, before in had:
                low, high = max(first, run.first), min(after, run.after)
                if low < high:
                    found.append(Duplicate(partition, low, high, name, before))
            had.append((run.first, run.after, name))
    return found


def taken_over(journals: Iterable[Journal], partitions: Iterable[int], name: str, since: float) -> dict[int, float]:
    """Returns, for each partition, the time when another member took over from the member `name`.

    The takeover time is the earliest time after `since` at which another member received records from the partition.
    The time is infinity if no other member received records.
    """
    runs = by_partition(journals)
    return {
        partition: next(
            (run.at for run, who in runs.get(partition, []) if run.at > since and who != name),
            float("inf"),
        )
        for partition in partitions
    }


def pauses(journals: Iterable[Journal], since: float, until: float) -> dict[int, float]:
    """Returns, for each partition, the longest time between two deliveries of records, in seconds.

    The result includes only partitions that the same member read for the whole period from `since` to `until`.
    """
    found: dict[int, float] = {}
    for partition, runs in by_partition(journals).items():
        first = max((at for at, (run, _) in enumerate(runs) if run.at <= since), default=None)
        last = min((at for at, (run, _) in enumerate(runs) if run.at >= until), default=None)
        if first is None or last is None:
            continue
        through = runs[first : last + 1]
        if len({name for _, name in through}) == 1:
            found[partition] = max(
                (after.at - before.at for (before, _), (after, _) in itertools.pairwise(through)),
                default=0.0,
            )
    return found
