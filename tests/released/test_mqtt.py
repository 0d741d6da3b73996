"""What the MQTT server adds to a cluster, beside the programs and the nodes of the released commits."""

from __future__ import annotations

import contextlib
import json
import socket

import pytest
from gateways.mqtt import packets
from gateways.mqtt.test_nodes import Device, run
from released.releases import COMMITS, FIFTH, FIRST, FOURTH, HERE, SECOND, SIXTH, THIRD
from released.test_rolling_upgrade import MixedCluster
from support.fences import store_fence
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE

from zbroker import Producer, UnsupportedVersion
from zbroker.base.units import parse_address
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes]

READERS = """
import json, sys
from pathlib import Path
import zbroker
from zbroker import Admin, Consumer
_, servers, topic, folder = sys.argv

def show(name, **options):
    with Consumer(servers, name, start="earliest", until_end=True, **options) as consumer:
        print(json.dumps([record.value.decode() for record in consumer]))

show(topic)
show(topic, group=topic)
if Path(zbroker.__file__).with_name("streams").is_dir():
    from zbroker.backup import backup, restore
    from zbroker.streams import App
    with Admin(servers, 60) as admin:
        admin.create_topic(f"{topic}-out", partitions=1)
        app = App(f"{topic}-app", servers, state_dir=f"{folder}/state")
        app.stream(topic, bytes).to(f"{topic}-out")
        app.run(until_end=True)
        show(f"{topic}-out")
        assert admin.describe_group(topic).lag == 0
        assert not backup(servers, f"{folder}/backup", [topic], timeout=60).problems
        admin.delete_topic(topic)
        restore(servers, f"{folder}/backup", timeout=60)
        show(topic)
"""
CHANGES = """
import sys
from zbroker import Admin, User
with Admin(sys.argv[1], key=sys.argv[2]) as admin:
    admin.allow("oven1", read="a")
    admin.apply_users([User(name="oven1", write=("b",))])
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}, key="") as node:
        yield node


@pytest.mark.keyless("the first release had none")
@pytest.mark.parametrize("commit", COMMITS)
@pytest.mark.long_cases(SECOND, THIRD, FOURTH, FIFTH)
def test_released_readers_pass_fences(install, commit, node, tmp_path):
    topic = node.admin.create_topic(f"t{commit}").name
    with Producer(node.servers) as producer:
        for value in (b"1", b"2"):
            store_fence(node.servers, topic)
            producer.send(topic, value).result(PATIENCE)
    store_fence(node.servers, topic)
    done = install(commit).python("-c", READERS, node.servers, topic, tmp_path)
    assert [json.loads(line) for line in done.stdout.splitlines()] == [["1", "2"]] * (2 if commit == FIRST else 4)
    assert not done.stderr


@pytest.mark.long_cases(SECOND)
@pytest.mark.parametrize("commit", [SECOND, FIFTH])
def test_released_tools_leave_passwords_and_mqtt_rights_alone(install, commit, tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    with running_node(tmp_path, key=tmp_path / "cluster.key") as node:
        node.admin.add_user("oven1", None, publish="plant/#", subscribe="valves/1")
        node.admin.set_password("oven1")
        (before,) = node.admin.users()
        install(commit).python("-c", CHANGES, node.servers, node.key)
        (after,) = node.admin.users()
    assert (after.read, after.write, after.publish, after.subscribe) == ((), ("b",), ("plant/#",), ("valves/1",))
    assert after.password_hash == before.password_hash != ""


def test_a_node_of_the_fifth_release_takes_a_fence_and_refuses_mqtt_users(install, tmp_path, monkeypatch):
    cluster_key(tmp_path / "cluster.key").write()
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "cluster.key"))
    with contextlib.closing(MixedCluster(tmp_path, 1, key=tmp_path / "cluster.key")) as cluster:
        cluster.spawn("node1", install(FIFTH).folder)
        wait_for(cluster._all_serve, PATIENCE)
        cluster.admin.create_topic("readings")
        cluster.admin.set_schema("readings", {"type": "number"})
        assert store_fence(cluster.servers, "readings") == 0
        with pytest.raises(UnsupportedVersion, match="does not know mqtt; upgrade"):
            cluster.admin.add_user("oven1", None, publish="plant/#")
        assert cluster.admin.users() == []


@pytest.mark.keyless("the devices have no passwords")
def test_the_sixth_release_and_this_one_take_over_the_table_from_each_other(install, tmp_path):
    old, new = install(SIXTH).folder, HERE.parents[1]
    with contextlib.closing(MixedCluster(tmp_path, 1, key="", mqtt={})) as cluster:
        node = cluster.nodes["node1"]

        def restart(code):
            if node.running:
                node.stop()
            cluster.bring_back("node1", code)
            node.start_mqtt(PATIENCE)

        def leave(name):
            with Device(node.mqtt, name) as device:
                device.subscribe("commands")
                device.publish(f"state/{name}", "on", retain=True)

        def check(*names):
            for name in names:
                with Device(node.mqtt, name) as device:
                    assert device.connacks[0][0].session_present
                    device.subscribe(f"state/{name}")
                    device.wait_for(f"state/{name}", b"on")

        def forget(*options):
            return run("mqtt", "forget", "--servers", node.servers, *options)[1]

        restart(old)
        leave("early")
        leave("unwanted")
        assert "needs a newer version" in forget("--client", "early", "--timeout", "3")
        restart(new)
        check("early")
        leave("late")
        assert "deleted 1 absent session" in forget("--client", "unwanted")
        with contextlib.ExitStack() as stack:
            for _ in range(11):
                twin = stack.enter_context(socket.create_connection(parse_address(node.mqtt), PATIENCE))
                twin.sendall(packets.connect("twin", version=4))
                assert twin.recv(4) == b"\x20\x02\x00\x00"
        wait_for(lambda: "same client id" in run("mqtt", "status", "--servers", node.servers)[1], PATIENCE)
        restart(old)
        check("early", "late")
        assert "saved sessions: 2, retained messages: 3" in node.said()
        assert "malformed" not in node.said()


@pytest.mark.keyless("its devices have no logins")
def test_servers_of_the_sixth_release_and_of_today_relay_to_each_other_and_share_their_sessions(install, tmp_path):
    old, new = install(SIXTH).folder, HERE.parents[1]
    codes = {"node1": old, "node2": new, "node3": new}
    with contextlib.closing(MixedCluster(tmp_path, 3, mqtt={})) as cluster:

        def active():
            members = cluster.admin.describe_group("_mqtt").members
            return next((member.instance for member in members if member.assignment), None)

        for name, code in codes.items():
            cluster.spawn(name, code)
        wait_for(cluster._all_serve, PATIENCE)
        cluster.start_mqtt(PATIENCE)
        with connected(cluster.nodes["node1"].mqtt, session="lamp") as lamp:
            subscribe(lamp, "lamp")
        # Each step has a standby of the other version, and ends by handing the sessions to that version.
        for step in range(2):
            former = active()
            standby, third = sorted(set(codes) - {former}, key=lambda name: (codes[name] == codes[former], name))
            if codes[third] == codes[former]:
                cluster.nodes[third].stop()
                codes[third] = codes[standby]
                cluster.bring_back(third, codes[third])
            with connected(cluster.nodes[standby].mqtt) as switch:
                publish(switch, [("lamp", f"step {step}")])
            cluster.nodes[former].stop()
            wait_for(lambda former=former: active() not in (None, former), PATIENCE, "a successor")
            cluster.bring_back(former, codes[former])
        received = []
        with connected(cluster.nodes["node1"].mqtt, session="lamp", received=received):
            wait_for(lambda: len(received) == 2, PATIENCE, "the waiting messages")
        assert received == [("lamp", b"step 0"), ("lamp", b"step 1")]
