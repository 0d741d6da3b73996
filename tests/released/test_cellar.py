"""The tenth release's begun loads of Parquet files go on, and its sensor's topic is read whole.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

from __future__ import annotations

import json
import shutil

import pytest
from released.clocks import node_at
from released.programs import cellar
from released.releases import HERE, TENTH
from support.bridges import stored

from zbroker import Consumer
from zbroker.backup import restore

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
SOON = cellar.STOPPED_AT + 120_000


@pytest.fixture(scope="module", params=["data", "backup"])
def origin(request):
    return request.param


@pytest.fixture(scope="module")
def folder(origin, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cellar")
    shutil.unpack_archive(HERE / f"data/cellar-{TENTH}.tar.gz", folder)
    if origin == "backup":
        shutil.rmtree(folder / "data")
    return folder


@pytest.fixture(scope="module")
def node(origin, folder):
    with node_at(SOON, folder, key="") as node:
        if origin == "backup":
            restore(node.servers, folder / "backup")
        node.admin.finish_upgrade()  # only then may a node store the segments in a newer format
        yield node


@pytest.fixture
def kept(folder):
    return json.loads((folder / "kept.json").read_text())


@pytest.mark.parametrize("topic", cellar.LOADS)
def test_a_begun_load_goes_on_only_with_the_same_rows_and_stores_each_row_once(node, folder, kept, topic):
    assert "already loaded has changed" in cellar.load(node.servers, topic, folder / "changed", status=1)
    for _ in range(2):  # the second run compares with the first run's checkpoint
        cellar.load(node.servers, topic, folder / "files")
        values = [record.value.decode() for record in stored(node.servers, topic)]
        assert values[: cellar.LOADED] == kept["loaded"][topic]
        assert [json.loads(value)["n"] for value in values] == list(range(cellar.ROWS))


def test_a_sensors_segments_are_read_whole_from_any_start_and_are_continued(node, kept):
    def read(**options):
        with Consumer(node.servers, "sensor", **options) as consumer:
            return [(one.offset, (one.value, one.key, one.timestamp, tuple(one.headers))) for one in consumer]

    cellar.send_singly(node.servers, [cellar.READINGS])
    expected = [(number, cellar.reading(number)) for number in range(cellar.READINGS + 1)]
    assert read(start="earliest", until_end=True) == expected
    assert [record.arrival for record in stored(node.servers, "sensor")][:-1] == kept["arrivals"]
    for offset in (1, 100, 165, 300):
        assert read(start=offset, until_end=True) == expected[offset:]

    since, until = cellar.BEGIN + 90_000, cellar.BEGIN + 260_000
    in_period = [(offset, reading) for offset, reading in expected if since <= reading[2] < until]
    assert read(start=("time", since), until=("time", until)) == in_period


@pytest.mark.parametrize(
    ("topic", "corrected"),
    [("index", '"cask":10'), ("int96", ':00.000000Z"'), ("query", '"door":{"open":true}}')],
)
def test_the_rest_of_a_begun_load_has_the_corrected_values(node, folder, topic, corrected):
    cellar.load(node.servers, topic, folder / "files")
    assert corrected in stored(node.servers, topic)[-1].value.decode()
