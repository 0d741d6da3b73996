"""A release's views go on with their rows and keys, and so does the SQL bridge behind them.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

from __future__ import annotations

import json
import shutil
from typing import NamedTuple

import pytest
from released.clocks import node_at
from released.programs import cellar, market, orchard
from released.releases import FIFTEENTH, HERE, OLDEST_PEER, THIRTEENTH, TWELFTH
from support.bridges import query, stored, values

from zbroker import Producer
from zbroker.backup import restore
from zbroker.formats.row_versions import key_row

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]


class Site(NamedTuple):
    servers: str
    folder: object
    origin: str

    def rows(self):
        return {view: market.keyed_rows(self.servers, view) for view in market.VIEWS}

    def changes(self):
        return {view: len(stored(self.servers, view)) for view in market.VIEWS}

    def table(self):
        return query(f"sqlite:///{self.folder}/market.db", "select article, qty from bestsellers order by article")


@pytest.fixture(
    params=[
        TWELFTH,
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def commit(request):
    return request.param


@pytest.fixture(params=["data", "backup"])
def site(request, commit, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    shutil.unpack_archive(HERE / f"data/market-{commit}.tar.gz", tmp_path)
    assert len(list(tmp_path.glob("data/topics/*/0/*.pack"))) == 4
    if request.param == "backup":
        shutil.rmtree(tmp_path / "data")
    with node_at(cellar.STOPPED_AT + 120_000, tmp_path, key="") as node:
        if request.param == "backup":
            restore(node.servers, tmp_path / "backup")
        yield Site(node.servers, tmp_path, request.param)


def test_packs_are_read_whole_and_the_backup_ends_at_its_cut(site):
    found = [(one.value, one.key, one.timestamp, tuple(one.headers)) for one in stored(site.servers, "sensor")]
    assert found == [cellar.reading(number) for number in range(cellar.READINGS)]
    assert values(site.servers, "payments") == {"data": [b"settled", b"open"], "backup": [b"settled"]}[site.origin]


def test_views_change_no_row_until_records_come_and_then_keep_their_keys(site, commit):
    rows = json.loads((site.folder / "kept.json").read_text())
    changes = site.changes()
    for view in ("takings", "harvest"):  # before 0.27.0, no row told readers the types of decimals and dates
        changes[view] += commit != FIFTEENTH
    for _ in range(2):
        market.run_views(site.servers)
        assert (site.rows(), site.changes()) == (rows, changes)

    market.send_sales(site.servers, [("north", {"article": 1002, "qty": 2, "price": 5})])
    orchard.send_crates(site.servers, 2, 1)  # the first crate belongs to a final day
    market.run_views(site.servers)
    rows["takings"]["all"] = {"sales": 5, "euros": 48.83}
    rows["articles"]["1002"] = {"article": 1002, "qty": 3, "price": 5}
    rows["stalls"]['["north",1002]']["sales"] = 2
    rows["harvest"]["2025-12-31"]["kilos"] = 2
    rows["bestsellers"]["1002"] = {"article": 1002, "qty": 3}
    assert site.rows() == rows

    assert site.table() == [(1001, 5), (1003, 7)]
    market.run_bridge(site.servers, site.folder)
    assert site.table() == [(1001, 5), (1002, 3), (1003, 7)]


def test_the_bridge_delivers_all_rows_when_an_article_is_text(site):
    with Producer(site.servers, serializer="json") as producer:
        for article, qty in (("A-17", 4), (1001, 6)):
            row = ("zbroker.row", key_row(str(article).encode()))
            headers = [row, ("zbroker.replaces", b""), ("zbroker.table", b"keys"), ("zbroker.view", b"all")]
            producer.send("bestsellers", {"article": article, "qty": qty}, str(article), headers=headers)
    market.run_bridge(site.servers, site.folder)
    assert site.table() == [(None, 4), (1001, 6), (1003, 7)]
