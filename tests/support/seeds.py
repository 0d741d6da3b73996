"""Seeds for tests of random histories."""

from __future__ import annotations

import pytest


def seeds(count: int, first: int = 0) -> list[object]:
    """Parameters for a test. The second half runs with `tox -e seeds`, so that CI stays short."""
    return [pytest.param(first + at, marks=[pytest.mark.soak] if at >= count / 2 else []) for at in range(count)]
