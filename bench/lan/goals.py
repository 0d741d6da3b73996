"""zbroker's goals behind slow links, and whether results meet them."""

from __future__ import annotations

from bench.harness.results import Row, better
from bench.lan import cases

_LIMITS = {
    cases.BYTES: 3.4,
    cases.P99: 250.0,
    cases.DROPS: 0.0,
    cases.ACKNOWLEDGED: 100.0,
    cases.GAIN: 170.0,
    cases.LOST: 0.0,
    cases.DOUBLED: 0.0,
}
_THROUGHPUT_LIMITS = _LIMITS | {cases.SHARE: 80.0}
_IN_EVERY_RUN = (cases.DROPS, cases.ACKNOWLEDGED, cases.LOST, cases.DOUBLED)


def limit_of(row: Row) -> float | None:
    """Returns the limit for one of zbroker's rows, or None if the row has no goal."""
    limits = _THROUGHPUT_LIMITS if row.case.startswith("throughput") else _LIMITS
    return limits.get(row.metric) if row.system == "zbroker" else None


def is_missed(row: Row) -> bool:
    """Returns whether a row misses its goal. Rates and times count by their median, and faults in every run."""
    limit = limit_of(row)
    values = row.values if row.metric in _IN_EVERY_RUN else [row.median]
    return limit is not None and any((value - limit) * better(row.metric) < 0 for value in values)


def describe(row: Row) -> str:
    """Returns a row's goal and whether it is met; an empty text if the row has no goal."""
    limit = limit_of(row)
    if limit is None:
        return ""
    bound = "" if row.metric in _IN_EVERY_RUN else "at least " if better(row.metric) > 0 else "at most "
    return f"{bound}{limit:g}: {'**missed**' if is_missed(row) else 'met'}"
