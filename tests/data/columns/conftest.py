"""A node, and a state folder with files of three records."""

from __future__ import annotations

import pytest
from data.archive.conftest import admin, archive, name, run, servers, shared_node, site, topic  # noqa: F401
from support.state_folder import StateFolder


@pytest.fixture
def state(tmp_path, monkeypatch):
    return StateFolder(tmp_path / "state", monkeypatch)
