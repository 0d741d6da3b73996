"""The schemas, archive, event ids, notifications and scheduled runs of the fourth and fifth releases go on."""

from __future__ import annotations

import json
import re
import shutil

import msgpack
import pyarrow.parquet as pq
import pytest
from released.programs import bakery
from released.releases import (
    EIGHTH,
    FIFTEENTH,
    FIFTH,
    FOURTH,
    HERE,
    NINTH,
    OLDEST_PEER,
    SEVENTH,
    SIXTH,
    TENTH,
    THIRTEENTH,
    TWELFTH,
)
from released.stored import snapshot_of
from support.bridges import fill, stored
from support.inboxes import Webhook
from support.patience import PATIENCE

import zbroker
from zbroker import Admin, KeyValueTable, Producer
from zbroker.backup import restore
from zbroker.operations.notify.destination import Destination
from zbroker.testing.nodes import NodeProcess, running_node, wait_for
from zbroker.testing.web import WebProcess

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]

only_the_folder = pytest.mark.parametrize("servers", ["data"], indirect=True)


@pytest.fixture(
    params=[
        FOURTH,
        pytest.param(FIFTH, marks=pytest.mark.long),
        pytest.param(SIXTH, marks=pytest.mark.long),
        pytest.param(SEVENTH, marks=pytest.mark.long),
        pytest.param(EIGHTH, marks=pytest.mark.long),
        pytest.param(NINTH, marks=pytest.mark.long),
        pytest.param(TENTH, marks=pytest.mark.long),
        pytest.param(TWELFTH, marks=pytest.mark.long),
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def kept(request, tmp_path):
    """Unpacks the release's files, and returns what its users and clients have kept."""
    shutil.unpack_archive(HERE / f"data/bakery-{request.param}.tar.gz", tmp_path)
    return json.loads((tmp_path / "kept.json").read_text())


@pytest.fixture(params=["data", "backup"])
def servers(request, kept, tmp_path):
    """Runs a node on the release's data folder, or one that is restored from its backup."""
    if request.param == "backup":
        shutil.rmtree(tmp_path / "data")
    with running_node(tmp_path) as node:
        if request.param == "backup":
            restore(node.servers, tmp_path / "backup")
        yield node.servers


def test_schemas_keep_their_encodings_and_modes(servers):
    with Admin(servers, PATIENCE) as admin:
        assert [admin.schema(topic) for topic in ("ovens", "scales", "trials")] == [bakery.SCHEMA] * 3
    with Producer(servers) as producer:
        for topic, encode, end in (("ovens", json.dumps, 3), ("scales", msgpack.packb, 0)):
            error = producer.send(topic, encode({"n": "one"}), partition=0).exception(PATIENCE)
            assert (error.details["reason"], error.details["field"]) == ("schema", "n")
            written = producer.send(topic, encode({"n": 1}), partition=0).result(PATIENCE)
            assert written.offset == end
        misfit = producer.send("trials", b'{"n": "one"}').result(PATIENCE)
        assert misfit.offset == 0


@pytest.mark.long_cases("*backup*")
def test_an_archive_is_queried_and_continued(servers, tmp_path, request):
    def rows():
        statement = "select n, typeof(n), celsius, epoch_ms(_timestamp), _offset, _generation from ovens order by n"
        return zbroker.query(statement, servers=servers, archive=tmp_path / "archive", verify=True).fetchall()

    expected = [(n, "BIGINT", 180.5 + n, bakery.BEGIN + n, n // 2, 1) for n in range(6)]
    before = snapshot_of(tmp_path / "archive/ovens")
    assert rows() == expected
    with Admin(servers, PATIENCE) as admin:
        admin.delete_offsets("history", "ovens")  # the files have the position that counts
        log = bakery.archive(servers, tmp_path)
        for partition in range(2):
            admin.delete_records("ovens", partition, 3)
    assert "warning" not in log
    assert rows() == expected
    after = snapshot_of(tmp_path / "archive/ovens")
    assert after.items() >= before.items()
    files = sorted(path.name for path in after.keys() - before.keys())
    if request.node.callspec.params["kept"] not in (
        SEVENTH,
        EIGHTH,
        NINTH,
        TENTH,
        TWELFTH,
        THIRTEENTH,
        OLDEST_PEER,
        FIFTEENTH,
    ):
        assert files.pop(0).startswith("0_columns_")  # it adds `_arrival`
    assert files == ["2026-01-01_p0_000002_g1_2-2.parquet", "2026-01-01_p1_000002_g1_2-2.parquet"]


@only_the_folder
def test_an_archive_is_replayed_exactly(servers, tmp_path):
    def records(topic):
        return sorted((one.timestamp, one.partition, one.key, one.value, one.headers) for one in stored(servers, topic))

    with Admin(servers, PATIENCE) as admin:
        admin.create_topic("replay", 2)
    bakery.bridge(servers, f"parquet:{tmp_path}/archive/ovens", "topic:replay")
    replayed = records("replay")
    assert len(replayed) == 4
    assert replayed == records("ovens")[:4]


@only_the_folder
def test_an_erasure_reaches_the_archives_files(servers, tmp_path):
    def numbers(**options):
        result = zbroker.query("select n from ovens order by n", servers=servers, timeout=PATIENCE, **options)
        return [n for (n,) in result.fetchall()]

    def in_files():
        return sorted(pq.read_table(tmp_path / "archive/ovens")["n"].to_pylist())

    before = numbers(archive="")
    with Admin(servers, PATIENCE) as admin:
        admin.finish_upgrade()
        admin.erase_records("ovens", until=bakery.BEGIN + 1)
    assert (numbers(archive=tmp_path / "archive"), in_files()) == (before[1:], [0, 1, 2, 3])
    assert "warning" not in bakery.archive(servers, tmp_path)
    assert numbers(archive=tmp_path / "archive", verify=True) == in_files() == before[1:]


def numbers_in(events):
    """Returns the sorted numbers of the readings in a stream, which must end without a gap or a problem."""
    *records, last = events
    assert last["event"] == "end"
    assert [one for one in records if "event" in one] == []
    return sorted(json.loads(one["data"])["value"]["n"] for one in records)


def test_web_readers_continue_after_each_event_and_page(servers, kept, tmp_path):
    with WebProcess(tmp_path, servers) as web:
        url = f"{web.url}/events?topic=ovens&from=earliest&until=latest"
        *events, end = kept["streams"]["earliest"]
        assert len(events) == 4
        for seen, event in enumerate(events, 1):
            rest = bakery.events(url, headers={"Last-Event-ID": event["id"]})
            assert numbers_in(events[:seen] + rest) == [0, 1, 2, 3]
        assert bakery.events(url, headers={"Last-Event-ID": end["id"]}) == []

        # This reader has one of two last values. Both keys have a newer value by now.
        url = f"{web.url}/events?topic=ovens&from=last-values&limit=2"
        first = kept["streams"]["last-values"][0]
        rest = bakery.events(url, headers={"Last-Event-ID": first["id"]})
        assert numbers_in(rest) == [4, 5]

        _, text = bakery.request(f"{web.url}/topics/ovens/records?from={kept['next']}")
    page = json.loads(text)
    assert [record["value"]["n"] for record in page["records"]] == [3, 4, 5]
    assert page["gaps"] == []


@only_the_folder
def test_an_etag_still_matches(servers, kept, tmp_path):
    with WebProcess(tmp_path, servers) as web:
        url = f"{web.url}/tables/recipes/rye"
        _, text = bakery.request(url, method="PUT", data=b"230", headers={"If-Match": kept["etag"]})
    assert json.loads(text) == {"partition": 0, "offset": 1}


@only_the_folder
def test_notify_ends_a_reported_problem_and_continues_a_silence(request, servers, kept):
    with Webhook() as webhook, KeyValueTable(servers, kept["table"], request_timeout=PATIENCE) as table:
        # The port in the release's URL may be in use, so its row is copied to this webhook's URL.
        ledger = table.get(Destination(kept["url"], 1).id)
        table.put(Destination(webhook.url, 1).id, ledger.value)
        fill(servers, "mixers", [None], [b"mixer-1"])
        saved = bakery.row(table, bakery.SILENCES_KEY)
        with bakery.notifying(servers, webhook.url, "--silent", "mixers=2s", "--silent", "doors=1d"):
            wait_for(lambda: webhook.messages, PATIENCE, "the message")
            wait_for(lambda: bakery.row(table, bakery.SILENCES_KEY) != saved, PATIENCE, "the new silences")
            # A restart leaves the key 15 minutes of its day.
            assert bakery.row(table, bakery.SILENCES_KEY) == [["gate", [85_500, bakery.BEGIN]]]
    ((title, body),) = webhook.messages
    assert title == "zbroker test: no longer watched: silent mixers"
    # The fourth release has not stored when a problem began.
    began = r"\n  began: .+ or earlier" if request.node.callspec.params["kept"] != FOURTH else ""
    assert re.fullmatch(f"No longer watched: mixer-1 has not written to mixers for 2s{began}", body)


def test_services_keep_their_outcomes_and_make_up_a_missed_run(kept, tmp_path, monkeypatch):
    monkeypatch.setenv("TZ", "UTC")
    runs = json.loads((tmp_path / "data/services.json").read_text())
    assert runs["yearly"]["ended"] is None
    for name in ("good", "bad"):
        kept["services"][name]["command"] = ["tail", "-f", "/dev/null"]  # no new run ends and replaces the outcome
    node = NodeProcess(tmp_path)
    bakery.set_services(node, kept["services"])
    node.start(PATIENCE)
    try:
        with Admin(node.servers, PATIENCE) as admin:
            wait_for(lambda: [one.last_status for one in admin.services()] == [3, 0, 0], PATIENCE, "the outcomes")
            bad, good, _ = admin.services()
    finally:
        node.stop(PATIENCE)
    assert (bad.name, bad.last_success) == ("bad", None)
    assert (good.name, good.last_success) == ("good", int(runs["good"]["succeeded"] * 1000))
