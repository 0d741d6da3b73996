"""The queue, table, transactions and bridge positions that the releases stored go on where they were.

Each test runs on the release's data folder, and on a cluster that is restored from its backup.
"""

from __future__ import annotations

import shutil
import subprocess

import paho.mqtt.client as paho
import pytest
from released.programs import depot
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
    THIRD,
    THIRTEENTH,
    TWELFTH,
)
from support.bridges import BridgeProcess, Mosquitto, numbers, query, run_mqtt_until, stored, values
from support.patience import PATIENCE

from zbroker import Admin, Conflict, Consumer, KeyValueTable, Producer, QueueWorker
from zbroker.backup import restore
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]

only_the_folder = pytest.mark.parametrize("origin", ["data"])


@pytest.fixture(
    params=[
        THIRD,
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
def commit(request):
    return request.param


@pytest.fixture(params=["data", "backup"])
def origin(request):
    return request.param


@pytest.fixture
def servers(commit, origin, tmp_path):
    shutil.unpack_archive(HERE / f"data/depot-{commit}.tar.gz", tmp_path)
    if origin == "backup":
        shutil.rmtree(tmp_path / "data")
    with running_node(tmp_path) as node:
        if origin == "backup":
            restore(node.servers, tmp_path / "backup")
        yield node.servers


@pytest.fixture
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.mark.long_cases("backup-f7217dc", "data-183117b")
def test_each_job_is_in_its_state_and_the_unfinished_ones_run(origin, servers, admin):
    def jobs(state):
        return [(job.offset, job.attempts, job.error) for job in admin.jobs("resize", state)]

    assert admin.describe_queue("resize").settings["attempts"] == 7
    assert jobs("dead") == [(2, 1, "not a photo")]
    assert [job[:2] for job in jobs("delayed")][:2] == [(0, 0), (3, 1)]

    assert admin.redrive("resize") == 1
    done = []
    with QueueWorker(servers, "photos", queue="resize") as worker:

        def have_run():
            for job in worker.take(timeout=0.2):
                done.append((job.value, job.attempt))
                job.ack()
            return len(done) >= 3

        wait_for(have_run, PATIENCE)
        worker.flush()
    attempt = {"data": 2, "backup": 1}[origin]  # a lease that runs out counts; one that a restore ends does not
    assert sorted(done) == [(b"dead", 1), (b"leased", attempt), (b"waiting", 1)]
    left = admin.describe_queue("resize")
    assert (left.waiting, left.delayed, left.leased, left.dead, left.lost) == (0, 2, 0, 0, 0)


@pytest.mark.long_cases("f7217dc-backup", "183117b-data")
def test_a_table_has_its_values_and_revisions(servers):
    with KeyValueTable(servers, "settings", request_timeout=PATIENCE) as table:
        assert [(one.key, one.value, one.offset) for one in table.records()] == [
            (b"limit", b"230", 2),
            (b"owner", b"line-1", 1),
        ]
        with pytest.raises(Conflict):
            table.put("limit", "240", expected=0)
        assert table.put("limit", "240", expected=2) == 5
        assert table.create("lock", "line-3") == 6


@pytest.mark.long_cases("backup-f7217dc", "data-183117b")
def test_each_order_is_billed_once(origin, servers, admin):
    if origin == "data":
        still_open = admin.describe_transaction("biller")
        assert (still_open.state, still_open.partitions, still_open.groups) == ("open", (("bills", 0),), ("billing",))
        written = stored(servers, "bills", isolation="uncommitted")
        assert [record.value for record in written] == [b"aborted", b"bill a", b"bill b"]
    with (
        Producer(servers, transactional_id="biller") as biller,
        Consumer(servers, "orders", until_end=True, **depot.BILLING) as orders,
    ):
        for order in orders:
            with biller.transaction() as tx:
                depot.bill(tx, order)
                tx.commit_offsets(orders)
    assert values(servers, "bills") == [b"bill a", b"bill b", b"bill c"]


def run_bridge(servers, ends):
    done = subprocess.run([*depot.BRIDGE, *ends, "--servers", servers], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.long_cases("f7217dc-data", "183117b-backup")
def test_a_sql_sink_goes_on_at_its_stored_position(servers, admin, tmp_path):
    admin.delete_offsets("archive", "readings")  # the database has the position that counts
    assert "warning" not in run_bridge(servers, depot.sql_sink(tmp_path))
    assert query(f"sqlite:///{tmp_path}/depot.db", "select n from readings order by n") == [(n,) for n in range(8)]


@pytest.mark.parametrize("commit", [OLDEST_PEER])
@pytest.mark.long
def test_the_release_and_this_version_take_turns_at_the_same_sinks(commit, servers, install, tmp_path):
    for ends in (depot.sql_sink(tmp_path), depot.COPY):
        run_bridge(servers, ends)
    depot.send_readings(servers, range(8, 10))
    for ends in (depot.sql_sink(tmp_path), depot.COPY):
        run_bridge(servers, ends)
    depot.send_readings(servers, range(10, 12))
    for ends in (depot.sql_sink(tmp_path), depot.COPY):
        assert "warning" not in install(commit).python("-m", "zbroker", "bridge", *ends, "--servers", servers).stderr
    depot.send_readings(servers, range(12, 14))
    for ends in (depot.sql_sink(tmp_path), depot.COPY):
        assert "warning" not in run_bridge(servers, ends)
    assert query(f"sqlite:///{tmp_path}/depot.db", "select n from readings order by n") == [(n,) for n in range(14)]
    assert sorted(values(servers, "central")) == sorted(values(servers, "readings"))


@pytest.mark.long_cases("f7217dc-data", "183117b-backup")
def test_a_copy_goes_on_behind_the_last_copied_record(servers, admin):
    admin.delete_offsets("uplink", "readings")  # the headers of the copies have the position that counts
    assert "warning" not in run_bridge(servers, depot.COPY)
    assert sorted(values(servers, "central")) == sorted(values(servers, "readings"))
    assert len(values(servers, "central")) == 8


@only_the_folder
def test_an_mqtt_source_gets_what_waited_in_its_session(servers, tmp_path):
    with Mosquitto(tmp_path) as broker:
        leave_session(broker, (tmp_path / "mqtt-client-id").read_text())
        broker.publish("depot/door", numbers(0, 5))
        bridge = BridgeProcess(tmp_path / "bridge.log", [*depot.mqtt_source(broker.port), "--servers", servers])
        try:
            bridge.ready()
            broker.publish("depot/door", numbers(5, 6))
            wait_for(lambda: b"5" in values(servers, "sensors"), PATIENCE)
        finally:
            bridge.kill()
    assert values(servers, "sensors") == numbers(0, 6)


def leave_session(broker, client_id):
    """Subscribes as the release's bridge did, and disconnects."""
    subscribed = []
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, clean_session=False)
    client.on_subscribe = lambda *_: subscribed.append(True)
    client.connect("127.0.0.1", broker.port)
    client.subscribe("depot/#", qos=1)
    run_mqtt_until(client, lambda: subscribed)
    client.disconnect()
