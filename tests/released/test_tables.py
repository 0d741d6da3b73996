"""Today's tables with a leader of the third release, which ignores `by_key` and does not say how old a lock is."""

from __future__ import annotations

import pytest
from released.releases import THIRD
from released.test_rolling_upgrade import MixedCluster
from support.patience import PATIENCE

from zbroker import Conflict, KeyValueTable, WaitTimedOut
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes]


def test_conditional_writes_and_locks_work_with_an_old_leader(install, tmp_path):
    cluster = MixedCluster(tmp_path, 1)
    try:
        cluster.spawn("node1", install(THIRD).folder)
        wait_for(cluster._all_serve, PATIENCE)
        cluster.admin.create_topic("t", partitions=1, cleanup="compact")
        with KeyValueTable(cluster.servers, "t", request_timeout=PATIENCE) as table:
            revision = table.create("k", "1")
            with KeyValueTable(cluster.servers, "t", request_timeout=PATIENCE) as other:
                kept = other.lock("kept", ttl=600)
                abandoned = other.lock("abandoned", ttl=1)
            table.put("k", "2", expected=revision)
            with pytest.raises(Conflict):
                table.put("k", "3", expected=revision)
            with pytest.raises(WaitTimedOut):
                table.lock("kept", timeout=0)
            kept.release()  # otherwise its next renewal would log a warning in a later test
            with table.lock("abandoned", timeout=PATIENCE) as lock:
                assert not abandoned.held
                assert lock.fencing_number > abandoned.fencing_number
    finally:
        cluster.close()
