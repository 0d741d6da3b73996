"""What people do with their first machines, on real nodes: one becomes three, and a name is given twice."""

from __future__ import annotations

from pathlib import Path

import pytest

from zbroker import Consumer, Finding, Producer
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, wait_for

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_one_node_becomes_three_and_a_twin_of_one_of_them_ends(tmp_path: Path) -> None:
    cluster = ClusterProcesses(tmp_path)

    def findings() -> tuple[Finding, ...]:
        return cluster.admin.cluster().findings

    first = cluster.nodes["node1"]
    of_three = first.config.read_text()
    alone = NodeProcess(tmp_path / "node1", port=first.port)
    try:
        alone.start()
        with Producer(alone.servers) as producer:
            cluster.admin.create_topic("sales")
            cluster.admin.create_topic("scratch", replicas=1)
            producer.send("sales", b"17.50").result(20)
    finally:
        alone.stop()
    first.config.write_text(of_three)
    with cluster:
        wait_for(lambda: all(each.voter for each in cluster.admin.cluster().nodes), 20, "all vote")
        advice = ["zbroker topic alter scratch --replicas 3"]
        wait_for(lambda: [each.command for each in findings()] == advice, 20, "nothing else")
        cluster.admin.alter_topic("scratch", replicas=3)
        wait_for(lambda: cluster.admin.cluster().can_lose == 1, 20, "one machine can be lost")
        cluster.kill("node1")
        with Consumer(cluster.servers, "sales", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"17.50"]
        cluster.restart("node1")

        addresses = {name: node.servers for name, node in cluster.nodes.items()}
        twin = NodeProcess(tmp_path / "twin", name="node2")
        told = {"name": "test", "nodes": {**addresses, "node2": twin.servers}}
        twin = NodeProcess(tmp_path / "twin", name="node2", port=twin.port, cluster=told)
        twin.spawn()
        wait_for(lambda: not twin.running, 30, "the twin to end")
        assert twin.stop() == 1
        assert f"another node calls itself node2, at {addresses['node2']}" in twin.said()
        (found,) = wait_for(lambda: [each for each in findings() if each.code == "two_of_one_name"], 20, "a finding")
        assert (found.subject, twin.servers in found.sentence) == ("node2", True)
        assert all(node.alive for node in cluster.admin.cluster().nodes)
