"""A user's rate beside nodes and clients of the second release."""

from __future__ import annotations

import time

import pytest
from released.releases import SECOND
from released.test_rolling_upgrade import TODAY, MixedCluster

from zbroker.errors import UnsupportedVersion
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes]

PROGRAM = """
import sys
from zbroker import Admin, Consumer, Producer
servers, key, administrator = sys.argv[1:]
with Admin(servers, key=administrator) as admin:
    admin.allow("oven", read="readings")
values = [b"%05d" % number * 200 for number in range(500)]
with Producer(servers, key=key, batch_bytes=20_000) as producer:
    for value in values:
        producer.send("readings", value)
with Consumer(servers, "readings", start="earliest", until_end=True, key=key) as consumer:
    assert [record.value for record in consumer] == values
"""


@pytest.mark.long
def test_a_rate_waits_for_the_last_old_node_and_then_slows_old_clients(install, tmp_path):
    old, key = install(SECOND), tmp_path / "cluster.key"
    cluster_key(key).write()
    cluster = MixedCluster(tmp_path, 2, key=key, session_timeout="5s")
    try:
        cluster.spawn("node1", TODAY)
        cluster.spawn("node2", old.folder)
        wait_for(cluster._all_serve, 60)
        cluster.admin.create_topic("readings")
        cluster.admin.add_user("oven", tmp_path / "oven.key", write="readings")
        with pytest.raises(UnsupportedVersion, match=r"node2 (knows only level 2|does not know rates)\W+upgrade"):
            cluster.admin.allow("oven", rate=200_000)
        assert cluster.admin.users()[0].rate == 0
        cluster.stop("node2")
        cluster.bring_back("node2", TODAY)
        cluster.admin.allow("oven", rate=200_000)
        began = time.monotonic()
        old.python("-c", PROGRAM, cluster.servers, tmp_path / "oven.key", key)
        assert time.monotonic() - began > 2.4
        assert cluster.admin.users()[0].rate == 200_000
    finally:
        cluster.close()
