"""Seeds for tests of random histories."""

from __future__ import annotations

import pytest


def seeds(count: int, first: int = 0) -> list[object]:
    """Parameters for a test. Plain `tox` runs one, `tox -m full` the others up to half, `tox -e seeds` the rest."""
    return [pytest.param(first)] + [
        pytest.param(first + at, marks=pytest.mark.slow if at < count / 2 else pytest.mark.soak)
        for at in range(1, count)
    ]
