"""The released commits as fixtures."""

from __future__ import annotations

from functools import cache

import pytest
from released.releases import Release


@pytest.fixture(scope="session")
def install(tmp_path_factory):
    """Gives the `Release` of a commit."""
    return cache(lambda commit: Release(commit, tmp_path_factory.mktemp(commit)))
