"""Schemas beside a node and a producer of a release that has none."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from released.releases import SIXTH, THIRD
from released.test_rolling_upgrade import TODAY, MixedCluster
from shared.schemas.readings import SCHEMA, bad, readings
from support.bridges import count, fill, values
from support.patience import PATIENCE
from support.protobuf import OVEN_SCHEMA, OVENS, oven

from zbroker import Admin
from zbroker.backup import backup, restore
from zbroker.errors import UnsupportedVersion
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.keyless("it is about feature levels")]

PRODUCER = """
import sys, zbroker
with zbroker.Producer(sys.argv[1], batch_bytes=1024) as producer:
    deliveries = {value: producer.send("readings", value) for value in sys.stdin.read().splitlines()}
    print(*(value for value, delivery in deliveries.items() if delivery.exception(60)), sep="\\n")
"""


@pytest.mark.long
def test_an_old_node_is_named_and_holds_up_no_restore(install, node, tmp_path):
    with Admin(node.servers) as admin:
        admin.create_topic("saved")
        admin.set_schema("saved", SCHEMA)
    fill(node.servers, "saved", readings(0, 3))
    backup(node.servers, tmp_path / "backup")
    cluster = MixedCluster(tmp_path / "mixed", 2, session_timeout="5s")
    try:
        cluster.spawn("node1", TODAY)
        cluster.spawn("node2", install(THIRD).folder)
        wait_for(cluster._all_serve, 60)
        cluster.admin.create_topic("readings")
        for asked in cluster.nodes.values():
            with Admin(asked.servers) as admin, pytest.raises(UnsupportedVersion, match="node2"):
                admin.set_schema("readings", SCHEMA)
        assert "saved is restored without its schema" in str(restore(cluster.servers, tmp_path / "backup").notes)
        assert values(cluster.servers, "saved") == readings(0, 3)
        cluster.stop("node2")
        cluster.bring_back("node2", TODAY)
        with Admin(cluster.servers, 60) as admin:
            admin.set_schema("readings", SCHEMA)
            wait_for(lambda: admin.cluster().feature_level >= 7, 60)
    finally:
        cluster.close()


def test_an_old_producer_reports_what_is_not_stored_and_goes_on(install, node):
    with Admin(node.servers) as admin:
        admin.create_topic("readings")
        admin.set_schema("readings", SCHEMA)
    sent = readings(0, 300)
    done = install(THIRD).python("-c", PRODUCER, node.servers, given=b"\n".join(sent).decode())
    failed = done.stdout.encode().splitlines()
    assert set(bad(sent)) <= set(failed)
    assert sent[-1] not in failed
    assert values(node.servers, "readings") == [value for value in sent if value not in failed]


PROTOBUF_CLIENT = """
import sys, zbroker
from zbroker.backup import restore
with zbroker.Admin(sys.argv[1]) as admin, zbroker.Producer(sys.argv[1]) as producer:
    producer.send("ovens", b"\\x18\\x01").result(60)
    print([topic.schema for topic in admin.topics()], admin.alter_topic("ovens", retention="1d").schema)
try:
    restore(sys.argv[1], sys.argv[2])
except zbroker.errors.UnsupportedVersion as error:
    print(error)
"""


def test_an_old_client_sees_no_protobuf_schema_and_refuses_its_backup(install, node, tmp_path):
    with Admin(node.servers) as admin:
        admin.create_topic("ovens")
        admin.set_schema("ovens", OVENS, encoding="protobuf", message="Oven")
        backup(node.servers, tmp_path / "backup")
        seen, refusal = (
            install(SIXTH).python("-c", PROTOBUF_CLIENT, node.servers, tmp_path / "backup").stdout.splitlines()
        )
        assert seen == "[None] None"
        assert "has format 5" in refusal
        assert admin.describe_topic("ovens").schema == OVEN_SCHEMA
    assert values(node.servers, "ovens") == [oven("cycles: 1")]


def test_a_protobuf_schema_waits_for_an_old_node(install, tmp_path):
    cluster = MixedCluster(tmp_path / "mixed", 2, session_timeout="5s")
    try:
        cluster.spawn("node1", TODAY)
        cluster.spawn("node2", install(SIXTH).folder)
        wait_for(cluster._all_serve, 60)
        cluster.admin.create_topic("ovens")
        for asked in cluster.nodes.values():
            with Admin(asked.servers) as admin, pytest.raises(UnsupportedVersion, match="node2"):
                admin.set_schema("ovens", OVENS, encoding="protobuf", message="Oven", force=True)
        cluster.admin.set_schema("ovens", SCHEMA)
        assert cluster.admin.cluster().feature_level < 11
    finally:
        cluster.close()


@pytest.mark.soak
def test_an_old_producer_reports_what_is_not_stored_while_its_leader_dies(install, tmp_path):
    release = install(THIRD)
    sent = readings(0, 3000)
    with ClusterProcesses(tmp_path, topics={"fsync": "never"}) as cluster, ThreadPoolExecutor() as pool:
        cluster.admin.create_topic("readings", 1)
        cluster.admin.set_schema("readings", SCHEMA)
        victim = cluster.leader_of("readings")
        running = pool.submit(release.python, "-c", PRODUCER, cluster.servers, given=b"\n".join(sent).decode())
        wait_for(lambda: count(cluster.admin, "readings") > 100, PATIENCE)
        cluster.kill(victim)
        assert not running.done()
        failed = set(running.result().stdout.encode().splitlines())
        assert set(bad(sent)) <= failed
        assert sent[-1] not in failed
        assert values(cluster.servers, "readings") == [value for value in sent if value not in failed]
