"""A plant with a database of its own."""

import itertools

import pytest
import sqlalchemy as sa
from plant.plant import PARTS, Plant
from support.bridges import Postgres

_databases = itertools.count()


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture
def database(postgres):
    name = f"plant{next(_databases)}"
    with sa.create_engine(postgres.url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        connection.execute(sa.text(f"create database {name}"))
    return f"{postgres.url.rpartition('/')[0]}/{name}"


@pytest.fixture
def nodes():
    return 3


@pytest.fixture
def kinds():
    return PARTS


@pytest.fixture
def plant(tmp_path, database, nodes, kinds):
    with Plant(tmp_path, database, nodes, kinds) as plant:
        yield plant
