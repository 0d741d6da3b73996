"""Seeds for tests of random histories, and which of them run in CI."""

from __future__ import annotations

from collections import defaultdict

import pytest

SERIES_MIN = 10
"""A test with fewer seeds runs them all in CI, since they may have been picked for the faults that they found."""


def seeds(count: int, first: int = 0) -> list[object]:
    """Returns parameters for a test. The second half runs with `tox -e seeds`."""
    return [pytest.param(first + at, marks=[pytest.mark.soak] if at >= count / 2 else []) for at in range(count)]


def mark_repeated_seeds(items: list[pytest.Item]) -> None:
    """Marks all but the first tenth of each series of consecutive seeds as `long`."""
    series = defaultdict(lambda: defaultdict(list))
    for item in items:
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        if isinstance(seed, int) and not item.get_closest_marker("soak"):
            others = repr({name: value for name, value in item.callspec.params.items() if name != "seed"})
            series[item.function, others][seed].append(item)
    for by_seed in series.values():
        if len(by_seed) < SERIES_MIN:
            continue
        first = min(by_seed)
        for seed in range(first + len(by_seed) // 10, first + len(by_seed)):
            for item in by_seed.get(seed, ()):
                item.add_marker("long")
