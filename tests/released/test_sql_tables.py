"""A table that the third release has filled goes on being filled, with and without `--upsert`."""

from __future__ import annotations

import subprocess
import sys

import pytest
from released.releases import THIRD
from support.bridges import Postgres, fill, query
from support.patience import PATIENCE
from support.sql import as_json

from zbroker import Admin
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.keyless(reason="the bridges run without a key")


@pytest.fixture(scope="module", params=["sqlite", pytest.param("postgres", marks=pytest.mark.tools)])
def url(request, tmp_path_factory):
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path_factory.mktemp('database')}/plant.db"
        return
    with Postgres() as server:
        yield server.url


@pytest.fixture
def servers(tmp_path):
    with running_node(tmp_path, topics={"fsync": "never"}) as node:
        with Admin(node.servers, PATIENCE) as admin:
            admin.create_topic("readings")
        yield node.servers


def bridge(servers, url, table, *options):
    """Returns Python's arguments for a bridge that runs to the end of the topic."""
    ends = ["topic:readings", f"sql:{url}", "--table", table, "--group", table, "--until-end"]
    return ["-m", "zbroker", "bridge", *ends, "--servers", servers, *options]


def run(arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr
    return done.stderr


@pytest.mark.long_cases("postgres")
def test_later_rows_fill_the_same_columns(servers, url, install):
    arguments = bridge(servers, url, "History")
    reading = {"deviceId": "plug", "n": 1, "celsius": 0.5, "open": True, "door": {"a": [1]}}
    fill(servers, "readings", as_json(reading), [b"oven"])
    install(THIRD).python(*arguments)
    (old,) = query(url, 'select * from "History"')

    fill(servers, "readings", as_json(reading), [b"oven"])
    run(arguments)
    first, second = query(url, 'select * from "History" order by _offset')
    assert first == old
    assert second[4:] == old[4:]
    assert query(url, 'select _key, _offset from "History" order by _timestamp') == [("oven", 0), ("oven", 1)]


@pytest.mark.long_cases("postgres")
def test_upsert_resets_the_releases_columns_and_keeps_later_ones(servers, url, install):
    arguments = bridge(servers, url, "Latest", "--upsert")
    fill(servers, "readings", as_json(*[{"n": 1, "alarm": "hot"}] * 3), [b"a", b"b", b"c"])
    install(THIRD).python(*arguments)
    query(url, 'alter table "Latest" add note text')
    assert "if a record lacks their fields: 'n', 'alarm';" in run(arguments)

    query(url, """update "Latest" set note = 'new seal'""")
    fill(servers, "readings", [b'{"n": 2}', None, b'{"n": 3}'], [b"a", b"b", b"d"])
    run(arguments)
    assert query(url, 'select _key, n, alarm, note from "Latest" order by _key') == [
        ("a", 2, None, "new seal"),
        ("c", 1, "hot", "new seal"),
        ("d", 3, None, None),
    ]
