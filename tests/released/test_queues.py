"""Queues in a cluster that still has a node of an earlier release."""

import pytest
from released.releases import SECOND, THIRD
from released.test_rolling_upgrade import TODAY, MixedCluster

from zbroker import Admin, Producer, QueueWorker, UnknownQueue, UnknownTopic, UnsupportedVersion
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(400)]


def refuse_by_naming(cluster, old):
    for node in cluster.nodes.values():
        with Admin(node.servers, 60) as admin:
            with pytest.raises(UnsupportedVersion, match=rf"{old} (knows only level 2|does not know queues)\W+upgrade"):
                admin.declare_queue("resize", "photos")
            assert admin.queues() == []


@pytest.mark.long
def test_the_first_queue_waits_for_the_last_old_node_and_ends_the_way_back(install, tmp_path):
    code = install(SECOND).folder
    cluster = MixedCluster(tmp_path, session_timeout="10s")

    def restart(name, code):
        cluster.stop(name)
        cluster.bring_back(name, code)

    def controller():
        return wait_for(lambda: cluster.admin.cluster().controller, 60)

    try:
        for name in cluster.nodes:
            cluster.spawn(name, code)
        cluster.start(60).admin.create_topic("photos")
        old = controller()
        for name in sorted(cluster.nodes.keys() - {old}):
            restart(name, TODAY)
        refuse_by_naming(cluster, old)  # it is still the controller, unless the machine has stalled

        restart(old, TODAY)
        with pytest.raises(UnknownTopic):
            cluster.admin.declare_queue("resize", "missing")
        with pytest.raises(UnknownQueue):
            cluster.admin.delete_queue("resize")
        restart(old, code)  # refused requests have raised nothing
        refuse_by_naming(cluster, old)  # and now another is the controller

        restart(old, TODAY)
        assert list(cluster.admin.declare_queue("resize", "photos").topics) == ["photos"]
        assert cluster.admin.cluster().feature_level == 4
    finally:
        cluster.close()


@pytest.mark.long
def test_leases_outlast_both_ways_of_an_upgrade_and_new_changes_wait_for_the_last_node(install, tmp_path):
    code = install(THIRD).folder
    cluster = MixedCluster(tmp_path, session_timeout="10s")

    def restart(name, code):
        cluster.stop(name)
        cluster.bring_back(name, code)

    def take(count):
        jobs = []
        while len(jobs) < count:
            jobs += worker.take(60, count - len(jobs))
        return jobs

    try:
        for name in cluster.nodes:
            cluster.spawn(name, code)
        admin = cluster.start(60).admin
        admin.create_topics(["photos", "scans"])
        admin.declare_queue("resize", "photos", "scans", lease="1h")
        with Producer(cluster.servers) as producer:
            producer.send_many("photos", [b"v"] * 100).result()
        with QueueWorker(cluster.servers, queue="resize") as worker:
            held = take(40)
            first = admin.describe_queue("resize").coordinator
            old = min(cluster.nodes.keys() - {first})
            for name in sorted(cluster.nodes.keys() - {old}):
                restart(name, TODAY)
            held += take(40)
            with pytest.raises(UnsupportedVersion, match=old):
                admin.remove_from_queue("resize", "scans")
            restart(old, code)  # it reads all that the others have stored
            restart(old, TODAY)
            for job in held:
                job.ack()
            worker.flush()
            assert admin.discard("resize", [("photos", 0, 99)]) == 1
            assert admin.cluster().feature_level == 6
            assert admin.remove_from_queue("resize", "scans").waiting == 19
    finally:
        cluster.close()
