"""One node and one `zbroker sql` for all tests of a module."""

from __future__ import annotations

import pytest
from gateways.sql.ports import connect, running_port
from operations.console.conftest import admin, lab, producer, servers  # noqa: F401  (fixtures)


@pytest.fixture(scope="module")
def port(servers, tmp_path_factory):  # noqa: F811
    with running_port(tmp_path_factory.mktemp("sql"), servers) as running:
        yield running


@pytest.fixture
def db(port):
    with connect(port) as connection:
        yield connection
