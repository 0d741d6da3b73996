"""An upgraded cluster packs only after `finish-upgrade`, and the last release without packs refuses a packed folder."""

import contextlib

import pytest
from released.releases import TENTH
from support.packing import is_all_packed, packed_files, read_values, send_readings
from support.patience import PATIENCE

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.features import PACKS_LEVEL
from zbroker.testing.nodes import ClusterProcesses, wait_for

READER = """
import sys, zbroker
with zbroker.Consumer(sys.argv[1], "t", start="earliest", until_end=True) as consumer:
    for record in consumer:
        print(record.value.decode())
"""


@pytest.mark.tools
@pytest.mark.parametrize("count", [1, 3])
def test_only_finishing_the_upgrade_enables_packing(count, tmp_path, install, monkeypatch):
    @contextlib.contextmanager
    def released():
        with monkeypatch.context() as patch:
            for name, value in install(TENTH).variables.items():
                patch.setenv(name, value)
            yield

    def upgrade(node):
        node.stop()
        node.start(60)
        cluster.wait_until_healed()

    def check_nothing_is_packed():
        assert read_values(cluster.servers, "t") == sent  # this consumer asks for packs
        # A node offers its logs for packing every second.
        wait_for(lambda: all((each.uptime or 0) > 2 for each in cluster.admin.cluster().nodes), PATIENCE, "uptime")
        assert cluster.admin.cluster().feature_level < PACKS_LEVEL
        assert not any(map(packed_files, nodes))

    with contextlib.closing(ClusterProcesses(tmp_path, count)) as cluster:
        first, *others = nodes = list(cluster.nodes.values())
        with released():
            cluster.start(60)
        cluster.admin.create_topic("t", segment_size="8KiB", replicas=count)
        sent = send_readings(cluster.servers, "t", 100)
        upgrade(first)
        sent += send_readings(cluster.servers, "t", 50)
        if others:
            with contextlib.suppress(UnsupportedVersion):  # a released controller answers with its own level
                cluster.admin.finish_upgrade()
        check_nothing_is_packed()
        for node in others:
            upgrade(node)

        cluster.admin.finish_upgrade()
        wait_for(lambda: all(map(is_all_packed, nodes)), PATIENCE, "packing")
        assert read_values(cluster.servers, "t") == sent
        assert install(TENTH).python("-c", READER, cluster.servers).stdout.encode().splitlines() == sent
        first.stop()
        with released(), pytest.raises(RuntimeError, match="has format 4, and this version knows 3"):
            first.start(60)
