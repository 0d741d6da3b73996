"""The examples, Kafka's own tools, and Connect: `tox -e kafka`."""

from __future__ import annotations

import contextlib
import json
import sys
import urllib.request
from pathlib import Path

import pytest
import trustme
from gateways.kafka.kafka_clients import RawShare, batch, credentials, member, set_configs, stored, take
from gateways.kafka.programs import EXAMPLES, FOREIGN, java, output, running
from operations.console.visitors import Visitor
from support.patience import PATIENCE
from support.tools import need

from zbroker import Consumer, Producer
from zbroker.gateways.kafka.apis.configs import GROUP
from zbroker.gateways.kafka.share_session import ACCEPT, CLOSE
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import free_ports, running_node, wait_for

pytestmark = FOREIGN


@pytest.fixture
def shared_node(tmp_path):
    with running_node(tmp_path / "node", kafka={"fetch_compression": "lz4"}) as node:
        yield node


def test_kcat(node, admin):
    need("kcat")
    admin.create_topic("greetings")
    assert output("sh", EXAMPLES / "kcat.sh", node.kafka) == "0 en hello source=kcat\n1 de hallo source=kcat\n"


def test_java_with_each_codec_and_each_protocol_in_one_group(node, admin):
    admin.create_topic("orders", partitions=4)
    for run, codec in enumerate(["gzip", "snappy", "lz4", "zstd"]):
        settings = [f"compression.type={codec}", f"group.protocol={'consumer' if run % 2 else 'classic'}"]
        lines = output(*java(), EXAMPLES / "java" / "Orders.java", node.kafka, *settings).splitlines()
        assert lines == [f"{3 * run + at} store-7 {order}" for at, order in enumerate(["bolts", "nuts", "washers"])]


def test_java_logs_in_over_tls(tmp_path):
    authority, key = trustme.CA(), tmp_path / "cluster.key"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "gateway.pem")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    cluster_key(key).write()
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required username="{}" password="{}";'
    with running_node(tmp_path, key=key, kafka={"tls_cert": "gateway.pem", "auto_create": 1}) as node:
        assert "2 store-7 washers" in output(
            *java(), EXAMPLES / "java" / "Orders.java", node.kafka, "security.protocol=SASL_SSL",
            f"sasl.jaas.config={login.format(*credentials(key))}", "ssl.truststore.type=PEM",
            f"ssl.truststore.location={tmp_path}/ca.pem", "sasl.mechanism=PLAIN",
        )  # fmt: skip


def test_kafka_streams_is_killed_and_counts_on_from_its_changelog(node, admin, raw, tmp_path):
    admin.create_topic("lines")
    admin.create_topic("counts", cleanup="compact")
    for run in (1, 2):
        with Producer(node.servers) as producer:
            producer.send("lines", "to be or not to be")
        (state := tmp_path / f"state{run}").mkdir()
        with running(
            state / "out", *java(), f"-Djava.io.tmpdir={state}", EXAMPLES / "java" / "WordCount.java", node.kafka
        ):
            wait_for(lambda run=run: sorted(raw.committed("word-count")) == [run, 6 * run], 3 * PATIENCE)
    counts = {each.key: int(each.value) for each in stored(node.servers, "counts", admin.offsets("counts")[0])}
    assert counts == {b"to": 4, b"be": 4, b"or": 2, b"not": 2}


def tool(node, name, arguments):
    return output(*java(), f"org.apache.kafka.tools.{name}", "--bootstrap-server", node.kafka, *arguments.split())


def test_kafka_topics(node, admin):
    tool(node, "TopicCommand", "--create --topic t --partitions 2 --config retention.ms=60000")
    tool(node, "TopicCommand", "--alter --topic t --partitions 3")
    described = " ".join(tool(node, "TopicCommand", "--describe").split())
    assert (
        "PartitionCount: 3 ReplicationFactor: 1 Configs: retention.ms=60000 Topic: t Partition: 0 Leader: 1"
        in described
    )
    assert tool(node, "GetOffsetShell", "--topic t").split() == ["t:0:0", "t:1:0", "t:2:0"]
    tool(node, "TopicCommand", "--delete --topic t")
    assert admin.topics() == []


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_kafka_consumer_groups_the_console_and_zbroker_show_the_same(node, admin, topic, protocol, tmp_path):
    command = "consumer.group.ConsumerGroupCommand"
    with Producer(node.servers) as producer:
        for number in range(6):
            producer.send(topic, b"", partition=number % 2)
    with (
        member(node.kafka, "", "g", topic, group_protocol=protocol) as theirs,
        Consumer(node.servers, topic, group="g") as ours,
    ):
        take(theirs, 6)
        theirs.commit(asynchronous=False)
        if protocol == "consumer":
            wait_for(lambda: theirs.poll(0.05) or ours.poll(0.05) or ours.assignment(), PATIENCE)
        rows = [line.split()[2:7] for line in tool(node, command, "--describe --group g").splitlines() if topic in line]
        shown = json.loads(
            output(sys.executable, "-m", "zbroker", "group", "describe", "g", "--json", "--servers", node.servers)
        )
        assert sorted(rows) == [
            [str(each["partition"]), str(each["offset"]), "3", str(each["lag"]), each["member"]]
            for each in shown["offsets"]
        ]
        with (
            ConsoleProcess(tmp_path, node.servers) as console,
            Visitor(console).sign_in().stream("groups", name="g") as events,
        ):
            (page,) = events.next("groups", lambda found: found["groups"])["groups"]
        for field in ("partition", "offset", "lag", "member"):
            assert [each[field] for each in page["offsets"]] == [str(each[field]) for each in shown["offsets"]]
        assert len({row[-1] for row in rows}) == (2 if protocol == "consumer" else 1)
    assert tool(node, command, "--list").split() == ["g"]
    tool(node, command, "--reset-offsets --group g --all-topics --to-offset 1 --execute")
    assert admin.describe_group("g").lag == 4


def test_distributed_connect_copies_a_file_through_a_topic(node, topic, tmp_path):
    url = f"http://127.0.0.1:{free_ports(1)}"
    settings = {
        "bootstrap.servers": node.kafka,
        "group.id": "connect",
        "listeners": url,
        "plugin.discovery": "service_load",
    }
    settings |= dict.fromkeys(("key.converter", "value.converter"), "org.apache.kafka.connect.storage.StringConverter")
    for store in ("config", "offset", "status"):
        settings |= {f"{store}.storage.topic": f"connect-{store}", f"{store}.storage.replication.factor": "1"}
    (tmp_path / "worker.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    (tmp_path / "Source").write_text("one\ntwo\n")
    (tmp_path / "Sink").touch()

    def add(kind):
        body = {"connector.class": f"FileStream{kind}", "file": str(tmp_path / kind), "topic": topic, "topics": topic}
        request = urllib.request.Request(
            f"{url}/connectors/{kind}/config",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
            method="PUT",
        )
        with contextlib.suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request):
            return True
        return False

    with running(
        tmp_path / "out",
        *java(Path(__file__).parent / "connect"),
        "org.apache.kafka.connect.cli.ConnectDistributed",
        "worker.properties",
    ):
        wait_for(lambda: add("Source") and add("Sink"), 3 * PATIENCE)
        wait_for(lambda: sorted((tmp_path / "Sink").read_text().split()) == ["one", "two"], 3 * PATIENCE)


def test_javas_share_consumer(node, admin, raw, topic, tmp_path):
    def start(out):
        return running(out, *java(), Path(__file__).parent / "consumers" / "Jobs.java", node.kafka, topic)

    def counts():
        found = admin.describe_queue(topic)
        return found.waiting + found.delayed, found.leased, found.dead

    configs = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "2"}
    assert set_configs(raw, topic, configs | {"share.record.lock.duration.ms": "5000"}, GROUP) == 0
    raw.produce(topic, batch(b"accept", b"reject", b"release"))
    with start(out := tmp_path / "first") as process:
        wait_for(lambda: "release 2" in out.read_text() and counts() == (0, 0, 2), 3 * PATIENCE)
        raw.produce(topic, batch(b"renew"))
        wait_for(lambda: counts() == (0, 0, 2), PATIENCE)
        raw.produce(topic, batch(b"close"))
        assert process.wait(PATIENCE) == 0
    assert out.read_text().splitlines() == ["accept 1", "reject 1", "release 1", "release 2", "renew 1", "close 1"]
    share = RawShare(raw, topic, topic)
    assert share.take(1) == {4: 1}
    assert share.acknowledge({4: ACCEPT}, share_session_epoch=CLOSE) == 0

    admin.declare_queue(topic, lease="10m")
    raw.produce(topic, batch(b"die"))
    for attempt in (1, 2):
        with start(out) as process:
            assert (process.wait(3 * PATIENCE), out.read_text()) == (1, f"die {attempt}\n")
    wait_for(lambda: counts() == (0, 0, 3), PATIENCE)

    raw.produce(topic, batch(b"accept"))
    with start(out) as process:
        wait_for(lambda: counts() == (0, 0, 3), 3 * PATIENCE)
        admin.delete_queue(topic)
        assert process.wait(PATIENCE) == 0
    assert "GroupIdNotFoundException" in out.read_text()
