"""The fleet's load generator against a real node: what it counts is in the log."""

from __future__ import annotations

import pytest
from support import tools

from bench.harness.worker import Worker
from bench.peers.installer import LOAD, run
from zbroker import Admin, Consumer
from zbroker.testing.nodes import running_node

pytestmark = [pytest.mark.soak, pytest.mark.keyless("the generator does not speak CURVE")]


def test_what_the_generator_counts_is_in_the_log(tmp_path):
    run(
        tools.need("go"),
        "build",
        "-C",
        LOAD / "fleet",
        "-buildvcs=false",
        "-o",
        tmp_path / "fleet",
        ".",
        GOCACHE=str(tmp_path / "cache"),
    )
    with running_node(tmp_path / "node") as node, Admin(node.servers) as admin:
        for topic, told in {"plain": {}, "checked": {"idempotent": 1, "live": 1}, "paced": {"rate": 500}}.items():
            admin.create_topic(topic, partitions=1, fsync="never")
            args = {"wire": "zbroker", "servers": node.servers, "topic": topic, "devices": 20, **told}
            with Worker([str(tmp_path / "fleet")], "fleet", **args) as worker:
                lap = worker.ready().go(200).answer()
            with Consumer(node.servers, topic, start="earliest", until_end=True) as consumer:
                values = [record.value for record in consumer]
            assert len(values) == len(set(values)) == 20 + lap["records"], "each device begins with one record"
            assert {len(value) for value in values} == {100}
    assert lap["records"] == 100
    assert 0 < lap["p50"] <= lap["p99"]
