"""Fixtures for pytest: a real node, a real cluster, or a simulated one, to test programs that use zbroker.

Name this module in the `conftest.py` beside your tests:

    pytest_plugins = ["zbroker.testing.pytest_plugin"]

A test gives settings by indirect parameters. They are those of `NodeProcess`, `ClusterProcesses` and
`SimulatedCluster`:

    @pytest.mark.parametrize("zbroker_cluster", [{"nodes": 5}], indirect=True)
    def test_five(zbroker_cluster): ...

This is not an entry point of pytest, which would import it in every run on a machine that has zbroker.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from zbroker.testing.nodes import ClusterProcesses, NodeProcess
    from zbroker.testing.simulator.cluster import SimulatedCluster


@pytest.fixture
def zbroker_node(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeProcess]:
    """Provides a running node in a separate process. Connect clients to its `.servers`, or use its `.admin`."""
    from zbroker.testing.nodes import running_node

    with running_node(tmp_path / "zbroker", **_settings(request)) as node:
        yield node


@pytest.fixture
def zbroker_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ClusterProcesses]:
    """Provides a running cluster of three node processes. Connect clients to its `.servers`."""
    from zbroker.testing.nodes import ClusterProcesses

    with ClusterProcesses(tmp_path / "zbroker", **_settings(request)) as cluster:
        yield cluster


@pytest.fixture
def zbroker_simulation(request: pytest.FixtureRequest) -> SimulatedCluster:
    """Provides a simulated cluster of three nodes, which runs in this thread and in simulated time."""
    from zbroker.testing.simulator.cluster import SimulatedCluster

    cluster = SimulatedCluster(**_settings(request))
    cluster.form()
    return cluster


def _settings(request: pytest.FixtureRequest) -> dict[str, Any]:
    return dict(getattr(request, "param", {}))
