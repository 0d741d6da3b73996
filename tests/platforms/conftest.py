"""One node for most tests of this folder, since an emulated node takes long to start."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker.testing.nodes import NodeProcess


@pytest.fixture(scope="session")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """A node on which each test has topics of its own."""
    with contextlib.closing(NodeProcess(tmp_path_factory.mktemp("shared"), http=True)) as node:
        yield node.start(PATIENCE)


@pytest.fixture
def cli(shared_node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    """Runs commands in an empty folder, with the shared node as their default."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", shared_node.servers)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return CommandLine()
