"""The gateway's settings, and its life beside a node and by itself."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import urllib.request

import pytest
from gateways.kafka.kafka_clients import RawClient, RawTransaction, batch, batches_in, create, gateway_pid
from prometheus_client.parser import text_string_to_metric_families
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.base.units import Address, parse_address
from zbroker.errors import AddressInUse, ConfigError
from zbroker.gateways.kafka.errors import Code
from zbroker.node import config
from zbroker.shared.kafka import settings as kafka_settings
from zbroker.testing.nodes import free_ports, running_node, wait_for


def settings(kafka, cluster="open: true"):
    text = f"node: a\ndata: d\ncluster: {{name: c, nodes: {{a: 'lab1:5550'}}, {cluster}}}\nkafka: {kafka}"
    return config.loads(text).kafka


def test_what_is_advertised():
    given = ["localhost:9092", "0.0.0.0:9092", "'[::]:9092'", "{listen: '0.0.0.0:9092', advertised: 'nat:1'}"]
    assert [str(settings(each).advertised) for each in given] == ["127.0.0.1:9092", "lab1:9092", "lab1:9092", "nat:1"]


@pytest.mark.parametrize(
    ("kafka", "cluster", "said"),
    [
        ("0.0.0.0:9092", "key: a.key", "without a certificate .* add 'tls_cert' and 'tls_key'"),
        ("10.0.0.1:9092", "", "there is no key.* 'open: true'"),
        ("9092", "", "HOST:PORT"),
        ("127.0.0.1:5551", "", "which a needs for itself"),
        ("{listen: '127.0.0.1:1', auto_create: true}", "", "how many partitions"),
        ("{listen: '127.0.0.1:1', advertise: 'a:1'}", "", "did you mean 'advertised'"),
        ("{listen: '127.0.0.1:1', advertised: '0.0.0.0:1'}", "", "that others can connect to"),
        ("{listen: '127.0.0.1:1', fetch_compression: gzip}", "", "none or lz4 or zstd"),
        ("{listen: '127.0.0.1:1', tls_key: a}", "", "expected the certificate too"),
    ],
)
def test_wrong_settings_are_named_with_their_line(kafka, cluster, said):
    with pytest.raises(ConfigError, match=said) as caught:
        settings(kafka, cluster)
    assert caught.value.details["line"] == 4


def test_what_is_missing_at_the_start_is_named(monkeypatch):
    with pytest.raises(ConfigError, match=r"missing\.pem: expected a certificate"):
        kafka_settings.tls_context(settings("{listen: '127.0.0.1:1', tls_cert: missing.pem}"))
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(AddressInUse):
        kafka_settings.open_listener(Address(*taken.getsockname()))
    monkeypatch.setitem(sys.modules, "re2", None)
    with pytest.raises(ConfigError, match="needs the extra `kafka`"):
        kafka_settings.check_installed()


def listens(address):
    with contextlib.suppress(ConnectionError), socket.create_connection(tuple(parse_address(address))):
        return True
    return False


@pytest.mark.slow
def test_a_node_restarts_its_gateway_and_takes_it_along(tmp_path):
    with running_node(tmp_path, kafka={}) as node:
        with RawClient(node.kafka, node.key) as raw:
            assert raw.ask("Metadata", topics=[{"name": "t"}]).topics[0].error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
            former = raw.join_alone("g")
            os.kill(gateway_pid(node), signal.SIGKILL)
        wait_for(lambda: "ended with status -9, and is started again" in node.said())
        with RawClient(node.kafka, node.key) as raw:
            assert raw.ask("Heartbeat", **former).error_code == 0
        node.kill()
        wait_for(lambda: not listens(node.kafka))


@pytest.mark.slow
def test_connects_worker_outlasts_crashes_of_the_only_node_and_a_consumer_does_not(tmp_path):
    def heartbeat(raw, member):
        def answer():
            code = raw.ask("Heartbeat", **member).error_code
            return None if code in (Code.COORDINATOR_NOT_AVAILABLE, Code.COORDINATOR_LOAD_IN_PROGRESS) else [code]

        return wait_for(answer, PATIENCE)[0]

    with running_node(tmp_path, kafka={}) as node:
        with RawClient(node.kafka, node.key) as raw:
            worker, consumer = raw.join_alone("workers", "connect"), raw.join_alone("readers")
        for _ in range(2):  # the second time, the gateway knows the protocol type only from the node
            node.kill()
            node.start()
            with RawClient(node.kafka, node.key) as raw:
                assert heartbeat(raw, worker) == Code.NONE
                assert heartbeat(raw, consumer) == Code.UNKNOWN_MEMBER_ID
                assert raw.group("workers").protocol_type == "connect"
                with Admin(node.servers, key=node.key) as admin:
                    wait_for(lambda: worker["member_id"] in repr(admin.describe_group("workers").members), PATIENCE)


@pytest.mark.slow
def test_a_gateway_by_itself_that_was_frozen_commits_nothing_for_its_former_members(node, admin, raw, topic):
    address = f"127.0.0.1:{free_ports(1)}"
    options = ["--listen", address, "--servers", node.servers, "--fetch-compression", "zstd"]
    with (
        subprocess.Popen([sys.executable, "-m", "zbroker", "kafka", *options]) as process,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(process.kill)
        wait_for(lambda: listens(address), PATIENCE)
        other = stack.enter_context(RawClient(address, node.key))
        other.produce(topic, batch(b"a"))
        assert batches_in(other.fetch(topic).records)[0].compression_type == 4
        zombie = other.join_alone(topic)
        raw.send_join(topic)
        assert raw.receive().error_code == Code.NOT_COORDINATOR
        process.send_signal(signal.SIGSTOP)
        wait_for(lambda: not admin.describe_group(topic).members, PATIENCE)
        assert raw.commit(topic, 5, **raw.join_alone(topic)) == 0
        process.send_signal(signal.SIGCONT)
        assert other.commit(topic, 1, **zombie) != 0
        assert other.ask("Heartbeat", **zombie).error_code != 0
        assert raw.committed(topic) == [5]
        other.join_alone(f"{topic}2")
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 0


@contextlib.contextmanager
def client_of_a_brief_gateway(node):
    """Yields a client of a second gateway, which stops at the end of the block."""
    address = f"127.0.0.1:{free_ports(1)}"
    command = [sys.executable, "-m", "zbroker", "kafka", "--listen", address, "--servers", node.servers]
    with subprocess.Popen(command) as process, contextlib.ExitStack() as stack:
        stack.callback(process.kill)
        wait_for(lambda: listens(address), PATIENCE)
        with RawClient(address, node.key) as client:
            yield client
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_the_next_gateway_warns_a_classic_group_of_a_topic_that_is_created_again(node, admin, raw, topic):
    with client_of_a_brief_gateway(node) as other:
        me = other.join_alone(topic)
        assert other.commit(topic, 5, **me) == 0
    assert raw.ask("Heartbeat", **me).error_code == 0
    wait_for(lambda: me["member_id"] in {one.id for one in admin.describe_group(topic).members}, PATIENCE)
    warning = f"topic {topic} was created again while group {topic} was reading it"
    assert warning not in node.said()
    admin.delete_topic(topic)
    admin.create_topic(topic)
    wait_for(lambda: warning in node.said(), PATIENCE, "the warning")


@pytest.mark.slow
def test_a_classic_member_outlasts_its_gateway(node, raw, topic):
    transaction = RawTransaction(raw, topic, topic)
    with client_of_a_brief_gateway(node) as other:
        me = other.join_alone(topic)
    member = {"member_id": me["member_id"], "generation_id": me["generation_id"]}
    assert transaction.commit_offset(topic, 3, **member) == transaction.end(commit=True) == 0
    assert transaction.commit_offset(topic, 4, **member | {"member_id": "stranger"}) == Code.UNKNOWN_MEMBER_ID
    assert raw.ask("Heartbeat", **me).error_code == 0
    found = raw.group(topic)
    assert (found.group_state, found.protocol_type, found.members[0].client_host) == (
        "Stable", "consumer", "/127.0.0.1",
    )  # fmt: skip
    sync = raw.ask("SyncGroup", 5, protocol_type="consumer", protocol_name="range", **me)
    assert sync.error_code == Code.REBALANCE_IN_PROGRESS
    assert raw.commit(topic, 5, **me) == 0
    raw.send_join(topic, me["member_id"])
    assert raw.joined(topic) == me | {"generation_id": me["generation_id"] + 1}
    assert raw.ask("LeaveGroup", 2, group_id=topic, member_id=me["member_id"]).error_code == 0
    assert raw.ask("Heartbeat", **me).error_code == Code.UNKNOWN_MEMBER_ID
    assert raw.committed(topic) == [5]


def test_a_host_with_too_many_connections_loses_its_idlest(node):
    address = f"127.0.0.1:{free_ports(1)}"
    command = [sys.executable, "-m", "zbroker", "kafka", "--listen", address, "--servers", node.servers]
    with (
        subprocess.Popen(["sh", "-c", 'ulimit -n 100; exec "$@"', "sh", *command]) as process,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(process.kill)
        wait_for(lambda: listens(address), PATIENCE)
        busy, idle = stack.enter_context(RawClient(address, node.key)), []
        for _ in range(150):
            idle.append(stack.enter_context(RawClient(address)))
            assert idle[-1].ask("ApiVersions") == busy.ask("ApiVersions")
        assert idle[0].read_frame() == b""


def metrics(port):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    return {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}


@pytest.mark.slow
def test_a_gateway_has_metrics_at_its_node_and_by_itself(tmp_path):
    port, data = free_ports(2), batch(b"a", b"b")
    options = ["--listen", f"127.0.0.1:{port}", "--http", f"127.0.0.1:{port + 1}", "--servers"]
    with (
        running_node(tmp_path, kafka={}, http=True) as node,
        subprocess.Popen([sys.executable, "-m", "zbroker", "kafka", *options, node.servers]) as process,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(process.kill)
        wait_for(lambda: listens(f"127.0.0.1:{port + 1}"), PATIENCE)
        for address, http in ((node.kafka, node.http_port), (f"127.0.0.1:{port}", port + 1)):
            raw, topic = stack.enter_context(RawClient(address, node.key)), f"t{http}"
            create(raw, topic, {})
            raw.produce(topic, data)
            raw.produce(topic, data[:-1])
            raw.fetch(topic)
            expected = {
                ("zbroker_kafka_up",): 1,
                ("zbroker_kafka_connections",): 1,
                ("zbroker_kafka_requests_total", "Produce"): 2,
                ("zbroker_kafka_produced_records_total",): 2,
                ("zbroker_kafka_refused_batches_total", "INVALID_RECORD"): 1,
                ("zbroker_kafka_fetched_bytes_total",): len(data),
            }
            wait_for(lambda http=http, expected=expected: metrics(http).items() >= expected.items(), PATIENCE)
