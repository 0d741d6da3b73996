"""No SUB socket that the project ships or shows stays deaf after a node has dropped its connection unheard."""

import contextlib
import re
import subprocess
import sys

import psutil
import pytest
from docs.pages import DOCS, examples
from support.patience import PATIENCE
from support.tools import missing
from support.tree import ROOT

from zbroker import Consumer, Producer
from zbroker.testing.lan import PORT, Lan, LanCluster, why_not
from zbroker.testing.nodes import wait_for

NODES = ["node1", "node2", "node3"]


def test_each_shown_socket_has_keep_alive():
    files = [ROOT / "README.md", *DOCS.rglob("*.md"), *(ROOT / "examples").rglob("*.py")]
    texts = {file.name: file.read_text(encoding="utf-8") for file in files}
    following = [(name, line) for name in texts for line in re.findall(r"socket\(zmq\.SUB\)\n(.*)", texts[name])]
    assert len(following) >= 5
    assert [name for name, line in following if "tcp_keepalive_idle" not in line] == []


@pytest.mark.keyless("watch.py takes no key")
@pytest.mark.timeout(300)
def test_subscribers_go_on_after_a_node_was_unplugged(tmp_path, javascript):
    if reason := why_not():
        (missing if "iproute2" in reason else pytest.skip)(reason)  # a right cannot be installed
    with (
        Lan([*NODES, "client"]) as lan,
        lan.inside("client"),
        LanCluster(tmp_path, lan, NODES) as cluster,
        Producer(cluster.servers) as producer,
        contextlib.ExitStack() as stack,
    ):
        # The other nodes' beacons go on meanwhile.
        cluster.admin.create_topic("oven", partitions=3, replicas=1)
        cluster.admin.create_topic("copy")
        leader = cluster.leader_of("oven")
        node, pushes = cluster.nodes[leader], f"{lan.addresses[leader]}:{PORT + 1}"
        guide = examples((DOCS / "guides/bare-sockets.md").read_text(encoding="utf-8"))
        [watch] = [block.text for block in guide if "zmq.SUB" in block.text]
        commands = {
            "watch": [sys.executable, "-uc", watch.replace("localhost:5551", pushes), "1000000"],
            "listen": [sys.executable, ROOT / "examples/listen.py", node.servers, "oven"],
            "consumer": ["node", javascript / "consumer.js", "--servers", cluster.servers, "oven"],
            "bridge": [
                sys.executable,
                "-m",
                "zbroker",
                "bridge",
                f"sub:tcp://{pushes}",
                "topic:copy",
                "--servers",
                cluster.servers,
            ],
        }
        for name, command in commands.items():
            process = stack.enter_context(
                subprocess.Popen(command, stdout=stack.enter_context((tmp_path / name).open("w")))
            )
            stack.callback(process.kill)
        copies = stack.enter_context(Consumer(cluster.servers, "copy", start="earliest"))
        copied = []

        def all_hear(word):
            producer.send("oven", word, partition=0).result(PATIENCE)
            copied.extend(map(repr, copies.poll(0.5)))
            heard = [(tmp_path / name).read_text() for name in ("watch", "listen", "consumer")]
            return all(word in text for text in (*heard, "".join(copied)))

        def subscribers():
            found = psutil.Process(node.pid).net_connections()
            return [one for one in found if one.laddr.port == PORT + 1 and one.raddr]

        wait_for(lambda: all_hear("before"), PATIENCE, "each subscriber to get a record")
        with lan.inside(leader):
            assert len(subscribers()) >= len(commands)
            lan.unplug(leader)
            wait_for(lambda: not subscribers(), PATIENCE, "the node to drop its subscribers")
        lan.plug(leader)
        wait_for(lambda: all_hear("after"), PATIENCE, "each subscriber to get a record again")
