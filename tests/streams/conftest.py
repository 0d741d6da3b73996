"""Stream apps on real nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from streams.deployment import Deployment

from zbroker.testing.nodes import NodeProcess


@pytest.fixture
def deployment(node: NodeProcess, tmp_path: Path) -> Iterator[Deployment]:
    with Deployment(node.servers, tmp_path) as running:
        yield running
