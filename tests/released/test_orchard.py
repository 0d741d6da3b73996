"""The eleventh release's packs are read whole, and its view goes on with its final rows.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

from __future__ import annotations

import json
import shutil

import pytest
from released.clocks import node_at
from released.programs import cellar, orchard
from released.releases import ELEVENTH, HERE
from support.bridges import stored
from support.views import rows_of

from zbroker.backup import restore

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]


@pytest.fixture(scope="module", params=["data", "backup"])
def site(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("orchard")
    shutil.unpack_archive(HERE / f"data/orchard-{ELEVENTH}.tar.gz", folder)
    assert len(list(folder.glob("data/topics/*/0/*.pack"))) == 4
    if request.param == "backup":
        shutil.rmtree(folder / "data")
    with node_at(cellar.STOPPED_AT + 120_000, folder, key="") as node:
        if request.param == "backup":
            restore(node.servers, folder / "backup")
        yield node.servers, folder


def test_packs_are_read_whole_and_are_continued(site):
    servers, folder = site
    cellar.send_singly(servers, [cellar.READINGS])
    records = stored(servers, "sensor")
    found = [(one.offset, (one.value, one.key, one.timestamp, tuple(one.headers))) for one in records]
    assert found == [(number, cellar.reading(number)) for number in range(cellar.READINGS + 1)]
    assert [one.arrival for one in records][:-1] == json.loads((folder / "arrivals.json").read_text())


def test_a_view_keeps_its_final_rows_and_writes_only_what_has_changed(site, tmp_path, monkeypatch):
    servers, _ = site
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path))
    orchard.send_crates(servers, 2, 1)
    assert "after writing 1 change" in orchard.run_view(servers)
    kilos = {row["day"]: row["kilos"] for row in rows_of(servers, "harvest")}
    assert kilos == {"2025-12-29": 1, "2025-12-30": 2, "2025-12-31": 2}
