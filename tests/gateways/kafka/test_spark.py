"""The example for PySpark, with a real Spark: `tox -e spark`."""

from __future__ import annotations

import json
import sys

import pytest
from gateways.kafka.kafka_clients import stored
from gateways.kafka.programs import EXAMPLES, FOREIGN, running

from zbroker import Admin, Producer
from zbroker.testing.nodes import running_node, wait_for

pytestmark = FOREIGN

MINUTE = 1_700_000_040_000


def test_a_stream_is_killed_and_goes_on_from_its_checkpoint(tmp_path, monkeypatch):
    pytest.importorskip("pyspark")
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    monkeypatch.setenv("SPARK_LOCAL_DIRS", str(tmp_path))
    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    commits = tmp_path / "checkpoint" / "commits"
    with (
        running_node(tmp_path / "node", kafka={}) as node,
        Admin(node.servers) as admin,
        Producer(node.servers) as producer,
    ):
        admin.create_topic("readings", partitions=2)
        admin.create_topic("averages")

        def run_until(condition):
            producer.flush()
            with running(
                tmp_path / "out", sys.executable, EXAMPLES / "spark_windows.py", node.kafka, commits.parent
            ) as spark:
                wait_for(lambda: spark.poll() is not None or condition(), 400)
                assert spark.poll() is None

        for value in ("10", "20"):
            producer.send("readings", value, "hall1", timestamp=MINUTE, partition=0)
        run_until((commits / "0").exists)
        admin.delete_records("readings", 0, 2)  # only the checkpoint knows these now
        producer.send("readings", "60", "hall1", timestamp=MINUTE + 1000, partition=0)
        producer.send("readings", "5", "hall1", timestamp=MINUTE + 60_000, partition=1)
        run_until(lambda: admin.offsets("averages")[0] >= 3)
        results = [json.loads(each.value) for each in stored(node.servers, "averages", 3)]
        assert sorted((each["readings"], each["average"]) for each in results) == [(1, 5.0), (2, 15.0), (3, 30.0)]
