"""A release's MQTT sessions and users, outbox, load with `--once` and app continue where they were."""

from __future__ import annotations

import json
import shutil

import pytest
from client.outbox.devices import logged
from released.programs import garage
from released.releases import EIGHTH, FIFTEENTH, HERE, NINTH, OLDEST_PEER, SEVENTH, SIXTH, TENTH, THIRTEENTH, TWELFTH
from support.bridges import stored
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.core.log import durable_file, producer_state
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [
    pytest.mark.keyless(reason="the folder has its own key"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
COUNT_BATCHES = """
from zbroker.core.log.producer_state import decode
print(sum(len(known) for body in input().split() for known in decode(bytes.fromhex(body)).producers.values()))
"""


@pytest.fixture(
    params=[
        SIXTH,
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
def commit(request):
    return request.param


@pytest.fixture
def kept(commit, tmp_path):
    shutil.unpack_archive(HERE / f"data/garage-{commit}.tar.gz", tmp_path)
    return json.loads((tmp_path / "kept.json").read_text())


@pytest.fixture
def node(kept, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "cluster.key"))
    with running_node(tmp_path, key=tmp_path / "cluster.key", mqtt={}) as node:
        yield node


def test_passwords_rights_a_session_and_a_retained_message_continue(kept, node):
    node.start_mqtt()
    rights = [(user.name, user.publish, user.subscribe) for user in node.admin.users()]
    assert rights == [("lift", ("garage/lift/#",), ()), ("panel", (), ("garage/#",))]
    lift_login, panel_login = kept["passwords"].items()
    received = []
    with connected(node.mqtt, panel_login, "wall", received) as panel, connected(node.mqtt, lift_login) as lift:
        publish(lift, [("garage/door/height", b"forbidden"), ("garage/lift/height", b"3")])
        wait_for(lambda: len(received) >= 3, PATIENCE, "the backlog")
        subscribe(panel, "garage/lift/state")
        wait_for(lambda: len(received) >= 4, PATIENCE, "the retained message")
    assert received == [*(("garage/lift/height", b"%d" % n) for n in (1, 2, 3)), ("garage/lift/state", b"up")]


def test_an_outbox_is_uploaded_once_and_keeps_its_refused_record(commit, node, tmp_path, install, caplog):
    outbox = tmp_path / "vehicle/outbox.db"
    with Producer(node.servers, outbox=outbox) as producer:
        producer.send("trips", "new", key="van")
        producer.drain(PATIENCE)
    records = stored(node.servers, "trips")
    assert [record.value for record in records] == [b"stored, and still in the file", b"waiting", b"new"]
    assert (records[1].key, records[1].timestamp, records[1].headers) == (b"van", 5, (("unit", b"km"),))
    # From the seventh release on, an outbox knows where it was written, and the unpacked file is a copy.
    warnings = logged(caplog)
    assert len(warnings) == (0 if commit == SIXTH else 1)
    assert all("has 2 records saved in another" in warning for warning in warnings)
    # The last release can have the file back.
    refused = json.loads(install(OLDEST_PEER).python("-m", "zbroker", "outbox", outbox, "--refused").stdout)
    assert (refused["value"], refused["partition"]) == ("refused", 9)


@pytest.mark.parametrize("commit", [OLDEST_PEER])
def test_the_last_release_reads_a_producer_snapshot_that_has_an_outbox(commit, node, tmp_path, install):
    with Producer(node.servers, outbox=tmp_path / "new.db") as producer:
        producer.send("trips", "new")
        producer.drain(PATIENCE)
    node.stop()
    snapshots = [path.read_bytes() for path in node.data.rglob("*.producers")]
    bodies = [durable_file.decode(producer_state.MAGIC, data, "") for data in snapshots]
    batches = [batch for body in bodies for known in producer_state.decode(body).producers.values() for batch in known]
    assert any(batch.first_epoch for batch in batches)
    count = install(commit).python("-c", COUNT_BATCHES, given=" ".join(body.hex() for body in bodies)).stdout
    assert int(count) == len(batches)


def test_a_load_with_once_adds_only_the_new_rows(node):
    assert len(stored(node.servers, "tyres")) == 5
    garage.load_tyres(node.servers, 8)
    assert sorted(json.loads(record.value)["bar"] for record in stored(node.servers, "tyres")) == list(range(8))


@pytest.mark.parametrize("state", ["state", pytest.param("no-local-copy", marks=pytest.mark.long)])
def test_an_app_continues_with_its_open_windows_and_timers(kept, node, tmp_path, state):
    for output, so_far in garage.results(node.servers).items():
        assert 0 < len(so_far) < len(kept["results"][output]), output
    assert garage.finish_the_app(node.servers, tmp_path / state) == kept["results"]
