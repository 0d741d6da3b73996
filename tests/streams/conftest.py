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


@pytest.fixture
def flaws_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a test begin programs that only a pipeline with earlier state may run, and without their warnings."""
    monkeypatch.setattr("zbroker.streams.task.flaws.refuse", lambda *_, **__: None)
    monkeypatch.setattr("zbroker.streams.task.table_rows.TableReader._on_flaw", lambda *_: None)
    monkeypatch.setattr("zbroker.streams.task.processor.Processor.report_flaw", lambda *_: None)
