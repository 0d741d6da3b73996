"""The client at the top of docs/reference/protocol.md works as it is printed, and so do the bytes of version 1."""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.testing.nodes import ClusterProcesses

PAGE = (Path(__file__).parents[2] / "docs/reference/protocol.md").read_text(encoding="utf-8")
FROZEN = {
    "f019d6c8",
    "61e64222",
    "cc66bb1e",
    "c19ed7b7",
    "c3a9bc9d",
    "4c0e07b5",
    "99d0a7dc",
    "15aef8f8",
    "174b365c",
    "45be3a69",
    "a7a4cecc",
    "9b4e4354",
}
"""How the SHA-256 of each hex dump of the released page begins."""


@pytest.mark.skipif(bool(os.environ.get("ZBROKER_TEST_KEY")), reason="it sets no CURVE options")
def test_it_follows_a_node_that_does_not_lead_to_the_leader_and_stops_at_a_second_partition(tmp_path):
    code = re.search(r"## The smallest client\n.*?```python\n(.*?)```", PAGE, re.DOTALL)[1]
    with ClusterProcesses(tmp_path, session_timeout="5s") as cluster:
        leader = cluster.admin.create_topic("sales").partitions[0].leader
        other = next(node for node in cluster.admin.cluster().nodes if node.name != leader)
        command = [sys.executable, "-c", code, "sales", f"{other.host}:{other.port}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as client:
            try:
                assert client.stdout.readline() == "0 b'store-7' b'17.50'\n"
                cluster.admin.alter_topic("sales", partitions=2)
                with Producer(cluster.servers) as producer:
                    producer.send("sales", b"ends the client's waiting fetch", partition=0)
                assert "sales has several partitions" in client.communicate(timeout=PATIENCE)[1]
            finally:
                client.kill()


def test_the_worked_examples_of_version_1_never_change():
    """The page's hex dumps are written from the code, so they would follow a change of the format without this."""
    dumps = re.findall(r"```hex\n(.*?)```", PAGE, re.DOTALL)
    assert {hashlib.sha256(dump.encode()).hexdigest()[:8] for dump in dumps} >= FROZEN
