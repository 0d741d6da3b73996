"""`Admin.watch`, `events` and `overview`, and their commands, on real nodes."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from zbroker import Admin, Producer
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = pytest.mark.slow


def test_a_kill_is_pushed_and_is_still_known_after_all_nodes_were_down(tmp_path: Path) -> None:
    # With this timeout, a watch that is not pushed would ask again only after the test's time is up.
    with ClusterProcesses(tmp_path, session_timeout="2s") as cluster, Admin(cluster.servers, 1000) as admin:
        admin.create_topic("sales", 3)
        admin.reset_group("invoices", "earliest", ["sales"])
        with Producer(cluster.servers) as producer:
            producer.send_many("sales", [b"x"] * 5)
        wait_for(lambda: [(one.name, one.lag) for one in admin.overview(groups=True).groups] == [("invoices", 5)], 40)
        command, servers = [sys.executable, "-m", "zbroker"], ["--servers", cluster.servers]
        assert re.search(rb"sales +\d+ B", subprocess.check_output([*command, "topic", "list", "--sizes", *servers]))

        changes, victim = admin.watch(), cluster.leader_of("sales")
        assert next(changes).events[0].kind == "cluster_created"
        cluster.kill(victim)
        after, event = next((one, event) for one in changes for event in one.events if " is gone" in event.sentence)
        assert re.match(rf"{victim} is gone, \d+ new leaders? chosen after [\d,]+ ms", event.sentence)
        assert victim not in {part.leader for topic in after.topics for part in topic.partitions}

        cluster.close()
        cluster.start()
        assert event in admin.events()
        with subprocess.Popen(
            [*command, "cluster", "events", "--follow", *servers], stdout=subprocess.PIPE
        ) as follower:
            try:
                assert any(event.sentence.encode() in line for line in follower.stdout)
                admin.delete_topic("sales")
                assert any(b"topic sales was deleted" in line for line in follower.stdout)
            finally:
                follower.kill()
