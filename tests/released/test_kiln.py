"""The seventh release's Protobuf schema and archive, rights with patterns, time maps and saved findings go on."""

from __future__ import annotations

import json
import shutil

import pytest
from released.clocks import node_at
from released.programs import bakery, kiln
from released.releases import EIGHTH, FIFTEENTH, HERE, NINTH, OLDEST_PEER, SEVENTH, TENTH, THIRTEENTH, TWELFTH
from support.bridges import stored
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE

import zbroker
from zbroker.backup import restore
from zbroker.testing.nodes import wait_for

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder has its own key"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
SOON = kiln.STOPPED_AT + 120_000


@pytest.fixture(
    params=[
        SEVENTH,
        EIGHTH,
        NINTH,
        TENTH,
        TWELFTH,
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def key(request, tmp_path, monkeypatch):
    """Unpacks the release's files, and returns the cluster's key file."""
    shutil.unpack_archive(HERE / f"data/kiln-{request.param}.tar.gz", tmp_path)
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "cluster.key"))
    return tmp_path / "cluster.key"


@pytest.fixture(params=["data", "backup"])
def node(request, key, tmp_path):
    """Runs a node on the release's data folder, or a node that is restored from its backup."""
    if request.param == "backup":
        shutil.rmtree(tmp_path / "data")
    with node_at(SOON, tmp_path, key=key, mqtt={}) as node:
        if request.param == "backup":
            restore(node.servers, tmp_path / "backup")
        yield node


def test_a_protobuf_topic_and_its_archive_are_queried_continued_and_replayed(node, tmp_path):
    def rows(**options):
        statement = "select name, celsius, state, (door->>'open')::boolean, zones::double[] from ovens order by name"
        return zbroker.query(statement, servers=node.servers, **options).fetchall()

    expected = [(f"oven-{number}", 900.5 + number, "HEATING", True, [number]) for number in range(3)]
    assert rows() == expected
    node.admin.delete_records("ovens", 0, 2)
    assert "warning" not in bakery.archive(node.servers, tmp_path)
    node.admin.delete_records("ovens", 0, 3)
    assert rows(archive=tmp_path / "archive", verify=True) == expected

    node.admin.create_topic("replay")
    bakery.bridge(node.servers, f"parquet:{tmp_path}/archive/ovens", "topic:replay")
    assert [record.value for record in stored(node.servers, "replay")] == list(map(kiln.oven_number, range(3)))


def test_rights_with_patterns_still_stand_for_the_user_and_the_client(node, tmp_path):
    password = json.loads((tmp_path / "kept.json").read_text())["password"]
    received = []
    with connected(node.start_mqtt().mqtt, ("burner", password), "left", received) as burner:
        subscribe(burner, "kiln/+/left")
        publish(burner, [("kiln/fan/left", b"forbidden"), ("kiln/%u/left", b"forbidden"), ("kiln/burner/left", b"on")])
        wait_for(lambda: received, PATIENCE, "the message")
    assert received == [("kiln/burner/left", b"on")]


def test_a_period_is_whole_with_the_time_maps_of_a_sealed_and_a_growing_segment(key, tmp_path):
    assert len(list(tmp_path.rglob("*.times"))) == 2
    with node_at(SOON, tmp_path, key=key) as node:
        assert kiln.offsets_of_the_first_hour(node.servers) == [15, 31]
        kiln.send_photos(node.servers)
        assert kiln.offsets_of_the_first_hour(node.servers) == [15, 31, 47]


def test_saved_findings_outlast_the_upgrade(key, tmp_path):
    with node_at(SOON, tmp_path, key=key) as node:
        wait_for(lambda: kiln.findings(node).keys() == kiln.FINDINGS.keys(), PATIENCE, "the findings")
        found = kiln.findings(node)
    for code, word in kiln.FINDINGS.items():
        assert word in found[code]
