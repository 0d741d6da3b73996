"""Every behaviour is tested over the simulated disk and over real files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from core.log.world import World

from zbroker.node.disk.files import RealFiles


@pytest.fixture(params=["simulated", "real"])
def world(request: pytest.FixtureRequest, tmp_path: Path) -> World:
    """A log, open and empty, over either kind of files."""
    fresh = World(None if request.param == "simulated" else tmp_path)
    fresh.open()
    return fresh


@pytest.fixture
def simulated() -> World:
    """A log, open and empty, on a disk that takes orders."""
    fresh = World(None)
    fresh.open()
    return fresh


@pytest.fixture(autouse=True)
def _close_files(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Closes the files that a test has left open. `select` in later tests fails for descriptors from 1,024 on."""
    opened = []
    initialize = RealFiles.__init__

    def remember(files: RealFiles, *arguments: Any, **options: Any) -> None:
        initialize(files, *arguments, **options)
        opened.append(files)

    monkeypatch.setattr(RealFiles, "__init__", remember)
    yield
    for files in opened:
        files.close()
