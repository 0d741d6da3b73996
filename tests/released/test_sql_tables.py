"""A table that the third release has filled goes on being filled, with and without `--upsert`."""

from __future__ import annotations

import subprocess
import sys

import pytest
from released.programs.write_state import READING, sql_bridge
from released.releases import THIRD
from released.stored import extract, resumed_node
from support.bridges import Postgres, fill, query
from support.sql import as_json
from support.tools import need

pytestmark = pytest.mark.keyless(reason="the bridges run without a key")


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=[pytest.mark.tools, pytest.mark.long])])
def folder(request, tmp_path):
    return extract("tables", THIRD, tmp_path) / request.param


@pytest.fixture
def url(folder):
    if folder.name == "sqlite":
        yield f"sqlite:///{folder}/plant.db"
        return
    with Postgres() as server:
        load = [need("psql"), "-v", "ON_ERROR_STOP=1", "-f", folder / "plant.sql", server.url]
        subprocess.run(load, check=True, capture_output=True)
        yield server.url


@pytest.fixture
def servers(folder):
    with resumed_node(folder) as node:
        yield node.servers


def run(arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr
    return done.stderr


def test_later_rows_fill_the_same_columns(servers, url):
    arguments = sql_bridge(servers, url, "History")
    (old,) = query(url, 'select * from "History"')

    fill(servers, "history", as_json(READING), [b"oven"])
    run(arguments)
    first, second = query(url, 'select * from "History" order by _offset')
    assert first == old
    assert second[4:] == old[4:]
    assert query(url, 'select _key, _offset from "History" order by _timestamp') == [("oven", 0), ("oven", 1)]


def test_upsert_resets_the_releases_columns_and_keeps_later_ones(servers, url):
    arguments = sql_bridge(servers, url, "Latest")
    query(url, 'alter table "Latest" add note text')
    assert "if a record lacks their fields: 'n', 'alarm';" in run(arguments)

    query(url, """update "Latest" set note = 'new seal'""")
    fill(servers, "latest", [b'{"n": 2}', None, b'{"n": 3}'], [b"a", b"b", b"d"])
    run(arguments)
    assert query(url, 'select _key, n, alarm, note from "Latest" order by _key') == [
        ("a", 2, None, "new seal"),
        ("c", 1, "hot", "new seal"),
        ("d", 3, None, None),
    ]
