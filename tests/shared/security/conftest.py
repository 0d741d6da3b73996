from __future__ import annotations

from collections.abc import Iterator

import pytest
from shared.security.lab import Lab


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """One node for a module's tests, which make their own users and topics."""
    with Lab(tmp_path_factory.mktemp("lab"), http=True, limits={"memory": "64MiB"}) as running:
        yield running
