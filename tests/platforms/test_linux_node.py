"""A Windows PC that has zbroker without extras works with a node on Linux, which has keys and a service."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator

import pytest
from support.patience import PATIENCE
from support.wine import windows_path

from zbroker import Consumer, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

pytestmark = pytest.mark.platforms("wine")


@pytest.fixture(scope="module")
def linux_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder, port = tmp_path_factory.mktemp("linux"), free_ports()
    key = folder / "cluster.key"
    cluster_key(key).write()
    services = {"clock": {"command": ["sleep", "3600"], "key": str(key)}}
    cluster = {"name": "test", "nodes": {"node1": f"127.0.0.1:{port}"}, "services": services}
    with contextlib.closing(NodeProcess(folder, port=port, cluster=cluster, key=key)) as node:
        yield node.start(PATIENCE)


def on_windows(node: NodeProcess, *arguments: str) -> str:
    """Runs the Python for Windows with the node's address and key, and returns its standard output."""
    done = subprocess.run(
        [os.environ["WINDOWS_PLAIN_PYTHON"], *arguments],
        input="", capture_output=True, text=True, timeout=2 * PATIENCE, check=False, cwd=node.config.parent,
        env={**os.environ, "ZBROKER_SERVERS": node.servers, "ZBROKER_KEY": windows_path(node.key)},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


ANSWER = """
import sys
from zbroker import Consumer, Producer

with Consumer(sys.argv[1], "questions", group="pc", start="earliest", until_end=True) as questions:
    with Producer(sys.argv[1], compression="zstd") as producer:
        for question in questions:
            producer.send("answers", sys.platform.encode() + question.value)
"""


def test_records_travel_both_ways(linux_node: NodeProcess) -> None:
    on_windows(linux_node, "-m", "zbroker", "topic", "create", "questions", "answers", "--timeout", str(PATIENCE))
    with Producer(linux_node.servers, key=linux_node.key, compression="lz4") as producer:
        producer.send("questions", b"\r\n\xff")
    on_windows(linux_node, "-c", ANSWER, linux_node.servers)
    with Consumer(linux_node.servers, "answers", key=linux_node.key, start="earliest", until_end=True) as answers:
        assert [answer.value for answer in answers] == [b"win32\r\n\xff"]


def test_the_commands_for_services(linux_node: NodeProcess) -> None:
    def service(*arguments: str) -> str:
        return on_windows(linux_node, "-m", "zbroker", "service", *arguments, "--timeout", str(PATIENCE))

    wait_for(lambda: "running" in service("list"), PATIENCE, "the service to run")
    service("restart", "clock")
    service("stop", "clock")
    assert "stopped" in service("describe", "clock")
    service("start", "clock")
    wait_for(lambda: "running" in service("list"), PATIENCE, "the service to run again")
