"""One node and one `zbroker sql` for all tests of a module."""

from __future__ import annotations

import psycopg
import pytest
from gateways.sql.ports import connect, running_port
from operations.console.conftest import admin, lab, producer, servers, topic  # noqa: F401  (fixtures)
from support.bridges import Postgres


@pytest.fixture(scope="module")
def port(servers, tmp_path_factory):  # noqa: F811
    with running_port(tmp_path_factory.mktemp("sql"), servers) as running:
        yield running


@pytest.fixture(scope="module")
def real():
    """A connection to a real PostgreSQL, like `db`."""
    with Postgres() as server, psycopg.connect(server.url, autocommit=True, options="-c TimeZone=UTC") as connection:
        yield connection


@pytest.fixture
def db(port):
    with connect(port) as connection:
        yield connection
