"""The fixtures of the bridges' tests, and an archive for a topic."""

from __future__ import annotations

import pytest
from data.bridge.conftest import admin, bridge, name, run, servers, shared_node, site, topic  # noqa: F401
from support.archives import Archive


@pytest.fixture
def archive(servers, run, name, tmp_path):  # noqa: F811
    return Archive(servers, run, name, tmp_path / "archive")
