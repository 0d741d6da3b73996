"""The server's process on real nodes, with paho as the client: sockets, TLS, logins, relays and the commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import resource
import socket
import ssl
import subprocess
import sys
import threading
import time
from functools import partial

import paho.mqtt.client as paho
import pytest
import trustme
from click.testing import CliRunner
from gateways.mqtt import packets
from support.patience import PATIENCE

from zbroker import Consumer, KeyValueTable, Producer
from zbroker.base.units import Address, parse_address
from zbroker.cli.root import cli
from zbroker.gateways.mqtt.process.host import LoopHost
from zbroker.operations.console.client import ConsoleClient
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

pytestmark = pytest.mark.keyless("the node has no key, and the cluster has its own")


class Device:
    """A paho client that reconnects by itself, and keeps what it gets."""

    def __init__(self, address, name, *, login=None, tls=None, will=None, transport="tcp"):
        self.messages = []
        self.connacks = []
        self.client = client = paho.Client(
            paho.CallbackAPIVersion.VERSION2, name, clean_session=False, transport=transport
        )
        client.on_connect = lambda _client, _data, flags, reason, _: self.connacks.append((flags, reason))
        client.on_message = lambda _client, _data, message: self.messages.append((message.topic, message.payload))
        client.reconnect_delay_set(0.1, 0.1)
        if login:
            client.username_pw_set(*login)
        if tls:
            client.tls_set_context(tls)
        if will:
            client.will_set(will, "gone", 1)
        client.connect_async(*parse_address(address))
        client.loop_start()

    def __enter__(self):
        wait_for(self.client.is_connected, PATIENCE, "a CONNACK")
        return self

    def __exit__(self, *_):
        self.client.disconnect()
        self.client.loop_stop()

    def subscribe(self, topic_filter):
        granted = threading.Event()
        self.client.on_subscribe = lambda *_: granted.set()
        self.client.subscribe(topic_filter, 1)
        assert granted.wait(PATIENCE)

    def publish(self, topic, payload, qos=1, **options):
        self.client.publish(topic, payload, qos, **options).wait_for_publish(PATIENCE)

    def wait_for(self, topic, payload):
        wait_for(lambda: (topic, payload) in self.messages, PATIENCE, f"a message for {topic}")


def exchange(address, data):
    """Sends bytes, and returns all that the server sends until it closes."""
    with socket.create_connection(parse_address(address), PATIENCE) as connection:
        connection.sendall(data)
        with contextlib.suppress(ConnectionResetError):
            return b"".join(iter(lambda: connection.recv(4096), b""))
        return b""


def run(*arguments):
    result = CliRunner().invoke(cli, arguments)
    return result.exit_code, result.output


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several loopback addresses")
@pytest.mark.parametrize(
    ("source", "seen"), [("127.0.0.7", "127.0.0.7"), ("192.0.2.1", "127.0.0.1"), ("", "127.0.0.1")]
)
def test_a_connection_comes_from_its_source_if_the_machine_has_that_address(source, seen):
    async def connect(address):
        connected = asyncio.get_running_loop().create_future()
        LoopHost(cluster=None).connect(address, source, connected.set_result)
        local = (await connected).local
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        return local

    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert asyncio.run(connect(Address(*listener.getsockname()))).host == seen


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A node whose server has waited for `zbroker mqtt init`. Also what a client and the commands got before that."""
    with running_node(tmp_path_factory.mktemp("node"), key="", mqtt={}, mqtt_routes={"plant/#": "readings"}) as node:
        node.admin.create_topic("readings")
        before = (
            exchange(node.mqtt, packets.connect("early", version=4)),
            run("mqtt", "status", "--servers", node.servers),
        )
        assert "created the topic _mqtt" in run("mqtt", "init", "--servers", node.servers)[1]
        wait_for(node.serves_mqtt, PATIENCE)
        yield node, before


def test_only_the_old_rows_of_a_load_are_no_live_messages(served, tmp_path):
    node = served[0]

    def load(name, times, *options):
        rows = "time,device\n" + "".join(f"{one},{name}\n" for one in times)
        arguments = ["readings", "--csv", "--key-template", "plant/history/{device}", "--time-field", "time", *options]
        command = [sys.executable, "-m", "zbroker", "produce", *arguments, "--servers", node.servers]
        subprocess.run(command, input=rows.encode(), check=True, timeout=PATIENCE)

    old, recent = int(time.time()) - 3700, int(time.time()) - 3000
    with Device(node.mqtt, "history") as panel, Producer(node.servers) as producer:
        panel.subscribe("plant/history/+")
        load("file", [old, old])
        load("once", [old, recent, old], "--once", "file")
        load("outbox", [old], "--outbox", str(tmp_path / "outbox.db"))
        producer.send("readings", b"late", b"plant/history/python", timestamp=old * 1000).result(PATIENCE)
        panel.wait_for("plant/history/python", b"late")
        assert [topic.rpartition("/")[2] for topic, _ in panel.messages] == ["once", "outbox", "python"]
        assert json.loads(panel.messages[0][1])["time"] == recent
    node.admin.erase_records("readings", since=0)  # another test gives the topic a schema


def test_the_console_lists_the_server_under_its_own_name(served):
    async def client_names():
        async with ConsoleClient(served[0].servers, PATIENCE, "", "console") as client:
            _, statuses = await client.client_lists()
        return {one.name for status in statuses.values() for one in status.client_list}

    assert asyncio.run(client_names()) & {"zbroker-mqtt", "zbroker-plain"} == {"zbroker-mqtt"}


def test_init_ends_the_refusals_and_status_shows_the_sessions(served):
    node, (connack, (code, output)) = served
    assert connack == b""
    assert "refuses clients: the topic mqtt does not exist; run `zbroker mqtt init`" in node.said()
    assert (code, "run `zbroker mqtt init`" in output) == (1, True)
    assert "exists already" in run("mqtt", "init", "--servers", node.servers)[1]
    with Device(node.mqtt, "lamp", will="status/lamp") as lamp:
        lamp.subscribe("lamps/#")
        status = json.loads(run("mqtt", "status", "--json", "--servers", node.servers)[1])
        table = run("mqtt", "status", "--servers", node.servers)[1]
    (session,) = [one for one in status["sessions"] if one["client"] == "lamp"]
    assert (status["active"], session["is_connected"], session["subscriptions"]) == ("node1", True, ["lamps/#"])
    assert ["anonymous", "lamp", "connected", "1", "0", "status/lamp"] in map(str.split, table.splitlines())
    assert "only a node runs this" in run("mqtt", "serve")[1]


def test_forget_shows_asks_and_deletes(served, monkeypatch):
    node, _ = served

    def forget(*options, answer="y"):
        result = CliRunner().invoke(cli, ["mqtt", "forget", "--servers", node.servers, *options], input=answer)
        return result.exit_code, result.output

    def clients():
        status = json.loads(run("mqtt", "status", "--json", "--servers", node.servers)[1])
        return {one["client"]: one["is_connected"] for one in status["sessions"] if "logger" in one["client"]}

    monkeypatch.setattr("zbroker.cli.terminal.can_ask", lambda: True)
    with Device(node.mqtt, "logger-1") as gone:
        gone.subscribe("meter/#")
    with Device(node.mqtt, "logger-2") as logger:
        for number in range(22):
            logger.publish(f"meter/{number}", "1", retain=True)
        logger.publish("meters", "2", retain=True)
        wait_for(lambda: clients() == {"logger-1": False, "logger-2": True}, PATIENCE)
        code, output = forget("--client", "logger-*", answer="n")
        assert ["anonymous", "logger-1", "127.0.0.1", "22"] in map(str.split, output.splitlines())
        assert (code, "delete 1 absent session with 22 waiting messages?" in output, len(clients())) == (1, True, 2)
        assert "deleted 1 absent session with" in forget("--client", "logger-*")[1]
        assert clients() == {"logger-2": True}
        assert "no absent session matches" in forget("--user", "nobody")[1]
        output = forget("--retained", "meter/#")[1]
        assert ("meter/19\nand 2 more" in output, "deleted 22 retained messages" in output) == (True, True)
        for topic_filter in ("meter/#", "meters"):
            logger.subscribe(topic_filter)
        logger.wait_for("meters", b"2")
        assert logger.messages == [("meters", b"2")]


def test_forget_gives_up_without_a_server_and_leaves_no_request(tmp_path):
    with running_node(tmp_path, key="") as node:
        forget = "mqtt", "forget", "--user", "u", "--servers", node.servers, "--timeout", "3"
        assert "run `zbroker mqtt init`" in run(*forget)[1]
        run("mqtt", "init", "--servers", node.servers)
        code, output = run(*forget)
        assert (code, "no MQTT server has answered within 3 s, and nothing was deleted" in output) == (1, True)
        with KeyValueTable(node.servers, "_mqtt") as table:
            assert table.items() == {}


def test_removing_a_user_removes_its_sessions(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    with (
        running_node(tmp_path, key=tmp_path / "cluster.key", mqtt={}) as node,
        KeyValueTable(node.start_mqtt(PATIENCE).servers, "_mqtt", key=node.key) as table,
    ):
        for name in ("gone", "kept"):
            node.admin.add_user(name, None, subscribe="#")
            with Device(node.mqtt, "lamp", login=(name, node.admin.set_password(name))) as lamp:
                lamp.subscribe("lamps/#")
        node.admin.remove_user("gone")
        wait_for(lambda: list(table.items("session/")) == [b"session/kept/lamp"], PATIENCE)


def connect_boards(stack, node, client_ids):
    for client_id in client_ids:
        board = stack.enter_context(socket.create_connection(parse_address(node.mqtt), PATIENCE))
        board.sendall(packets.connect(client_id, version=4))
        assert board.recv(4) == b"\x20\x02\x00\x00"


def test_mqtt_status_names_twins(served):
    node, _ = served
    with contextlib.ExitStack() as stack:
        connect_boards(stack, node, ["ESP8266Client"] * 11)
        line = "ESP8266Client of user anonymous, at 127.0.0.1:"
        wait_for(lambda: line in run("mqtt", "status", "--servers", node.servers)[1], PATIENCE)


def test_cluster_status_names_the_holder_of_a_filling_limit(tmp_path, monkeypatch):
    """Few file descriptors lower the limit of connections. Filling another limit would overload a slow server."""
    few = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (400, 400))
    monkeypatch.setattr(subprocess, "Popen", partial(subprocess.Popen, preexec_fn=few))
    with running_node(tmp_path, key="", mqtt={}) as node:
        node.start_mqtt(PATIENCE)
        with contextlib.ExitStack() as stack:
            connect_boards(stack, node, [f"board-{number}" for number in range(70)])
            wait_for(lambda: any(one.code == "mqtt_filling" for one in node.admin.cluster().findings), PATIENCE)
            code, output = run("cluster", "status", "--servers", node.servers)
        assert code == 0
        assert re.search(r"of 92 connections, and \d+ are from user anonymous at 127.0.0.1", " ".join(output.split()))
        wait_for(lambda: all(one.code != "mqtt_filling" for one in node.admin.cluster().findings), PATIENCE)


def test_messages_are_records_and_misfits_are_set_aside(served):
    node, _ = served
    node.admin.set_schema("readings", {"type": "number"})
    large = bytes(range(256)) * 12_000
    with Device(node.mqtt, "oven") as oven, Producer(node.servers) as producer:
        oven.subscribe("valves/#")
        for payload, qos in (("1", 0), ("warm", 1), ("2", 2)):
            oven.publish("plant/oven", payload, qos)
        oven.publish("valves/large", large)
        producer.send("mqtt", b"open", key="valves/7")
        oven.wait_for("valves/7", b"open")
        assert oven.messages == [("valves/large", large), ("valves/7", b"open")]
    with Consumer(node.servers, "*", start="earliest", until_end=True) as consumer:
        records = [record for record in consumer if record.key == b"plant/oven"]
    found = sorted((record.topic, record.value, "zbroker.error" in dict(record.headers)) for record in records)
    assert found == [("_mqtt.refused.readings", b"warm", True), ("readings", b"1", False), ("readings", b"2", False)]


def test_an_open_transaction_delays_no_acknowledgement(served):
    node, _ = served
    with Device(node.mqtt, "press") as press, Producer(node.servers, transactional_id="app") as producer:
        press.subscribe("order")
        with producer.transaction() as transaction:
            transaction.send("mqtt", b"first", key="order")
            producer.flush()
            press.publish("order", "second", 2)
            assert press.messages == []
        press.wait_for("order", b"second")
        assert press.messages == [("order", b"first"), ("order", b"second")]


@pytest.mark.parametrize("transport", ["tcp", "websockets"])
def test_sessions_outlast_a_killed_node_with_logins_and_tls_through_a_standby(tmp_path, transport):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "mqtt.pem")
    tls = ssl.create_default_context()
    authority.configure_trust(tls)
    cluster_key(tmp_path / "cluster.key").write()
    settings = {"tls_cert": str(tmp_path / "mqtt.pem"), "websocket_origins": []}
    options = {"key": tmp_path / "cluster.key", "mqtt": settings}
    with ClusterProcesses(tmp_path, 3, **options) as cluster:
        cluster.start_mqtt(PATIENCE)
        cluster.admin.add_user("plant", None, publish="#", subscribe="#")
        login = "plant", cluster.admin.set_password("plant")
        (active,) = [member.instance for member in cluster.admin.describe_group("_mqtt").members if member.assignment]
        one, other = (node for name, node in cluster.nodes.items() if name != active)
        assert exchange(one.mqtt, packets.connect("a", version=4, user="plant", password="x")) == b"\x20\x02\x00\x04"
        assert b"\x20\x02" not in exchange(
            one.mqtt_tls, packets.connect("a", version=4, user=login[0], password=login[1])
        )
        with (
            Device(
                one.mqtt_tls, "watcher", login=login, tls=tls, will="status/watcher", transport=transport
            ) as watcher,
            Device(other.mqtt, "oven", login=login, will="status/oven", transport=transport) as oven,
        ):
            watcher.subscribe("#")
            oven.publish("large", b"x" * 1_000_000)
            sent = [oven.client.publish("temperature", str(number), 1) for number in range(200)]
            sent[20].wait_for_publish(PATIENCE)
            cluster.kill(active)
            wait_for(lambda: sum(not reason.is_failure for _, reason in oven.connacks) > 1, PATIENCE, "a successor")
            with socket.create_connection(parse_address(one.mqtt), PATIENCE) as doomed:
                will = packets.Will("status/doomed")
                doomed.sendall(packets.connect("doomed", version=4, will=will, user=login[0], password=login[1]))
                assert doomed.recv(4) == b"\x20\x02\x00\x00"
            watcher.wait_for("temperature", b"199")
            watcher.wait_for("status/doomed", b"gone")
            assert watcher.connacks[-1][0].session_present
        temperatures = [("temperature", b"%d" % number) for number in range(200)]
        assert set(watcher.messages) == {("large", b"x" * 1_000_000), *temperatures, ("status/doomed", b"gone")}
