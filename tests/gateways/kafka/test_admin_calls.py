"""Configs, dry runs, and what Kafka's consoles and tools ask for."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from gateways.kafka.kafka_clients import RawClient, batch, create, own_configs, set_configs, values_in

from zbroker.gateways.kafka.apis import inventory
from zbroker.gateways.kafka.errors import Code
from zbroker.protocol import messages
from zbroker.testing.nodes import ClusterProcesses, wait_for


@pytest.mark.parametrize(
    ("config", "value", "setting", "applied"),
    [
        ("cleanup.policy", "delete", "cleanup", "delete"),
        ("cleanup.policy", "delete,compact", "cleanup", "compact,delete"),
        ("compression.type", "zstd", "cleanup", "delete"),
        ("max.message.bytes", "10485760", "max_batch", "10MiB"),
        ("max.message.bytes", "104857600", "max_batch", "64MiB"),
        ("max.message.bytes", "100", "max_batch", "1KiB"),
        ("min.cleanable.dirty.ratio", "0.001", "min_dirty", 1),
        ("min.insync.replicas", "2", "min_insync", 1),
        ("remote.storage.enable", "false", "cleanup", "delete"),
        ("retention.bytes", "1048576", "retention_size", "1MiB"),
        ("retention.ms", "0", "retention", "1ms"),
        ("retention.ms", "9223372036854775807", "retention", "forever"),
        ("segment.ms", "9223372036854775807", "segment_age", "3650d"),
    ],
)
def test_a_config_reads_back_as_set_and_holds_as_the_nearest_setting(raw, admin, name, config, value, setting, applied):
    create(raw, name, {config: value})
    assert (own_configs(raw, name), admin.describe_topic(name).settings[setting]) == ({config: value}, applied)
    assert set_configs(raw, name, {config: None, "a.config.of.tomorrow": None}) == 0
    assert own_configs(raw, name) == {}
    assert set_configs(raw, name, {config: value}) == 0
    assert (own_configs(raw, name), admin.describe_topic(name).settings[setting]) == ({config: value}, applied)
    admin.delete_topic(name)


def test_a_finding_names_what_does_not_hold_until_the_setting_is_changed(raw, admin, name):
    def findings():
        # The finding is the cluster's, and names the topics of other tests too.
        found = [each for each in admin.cluster().findings if each.code == "kafka_configs_differ"]
        return [each.sentence for each in found if name in each.sentence]

    name = f"a{name}"  # among the first that are named
    create(raw, name, {"max.message.bytes": 104857601, "compression.type": "lz4"})
    assert "max.message.bytes=104857601 holds as 67108864" in wait_for(findings)[0]
    admin.alter_topic(name, max_batch="2MiB")
    assert own_configs(raw, name) == {"max.message.bytes": "2097152", "compression.type": "lz4"}
    wait_for(lambda: not findings())


def test_the_older_request_removes_every_config_that_it_does_not_name(raw, name):
    create(raw, name, {"flush.ms": 5, "segment.ms": 1000})
    resource = {"resource_type": 2, "resource_name": name, "configs": [{"name": "preallocate", "value": " TRUE"}]}
    assert raw.ask("AlterConfigs", resources=[resource]).responses[0].error_code == 0
    assert own_configs(raw, name) == {"preallocate": "true"}


@pytest.mark.parametrize("configs", [{"retention.ms": "1d"}, {"flush.ms": "soon"}, {"compression.type": "brotli"}])
def test_what_kafka_refuses_is_refused(raw, topic, configs):
    assert set_configs(raw, topic, configs) == Code.INVALID_CONFIG


def test_a_dry_run_has_the_real_answer(raw, topic):
    wanted = [
        {"name": topic.upper(), "num_partitions": 1, "replication_factor": 1},
        {"name": f"{topic}-large", "num_partitions": 1, "replication_factor": 1},
    ]
    wanted[1]["configs"] = [{"name": "max.message.bytes", "value": "2000000000"}]
    for is_dry in (True, False):
        found = raw.ask("CreateTopics", topics=wanted, validate_only=is_dry).topics
        assert [each.error_code for each in found] == [Code.TOPIC_ALREADY_EXISTS, 0]
    raw.ask("DeleteTopics", 5, topic_names=[f"{topic}-large"])


@pytest.mark.parametrize(("policy", "code", "left"), [("compact", 44, [b"a"]), ("compact,delete", 0, None)])
def test_records_are_deleted_only_if_the_policy_includes_delete(raw, admin, topic, policy, code, left):
    raw.produce(topic, batch(b"a", key=b"k"))
    admin.alter_topic(topic, cleanup=policy)
    reply = raw.ask("DeleteRecords", topics=[{"name": topic, "partitions": [{"offset": -1}]}])
    assert (reply.topics[0].partitions[0].error_code, values_in(raw.fetch(topic)) or None) == (code, left)


def test_log_dirs_have_the_sizes_of_the_partitions(raw, topic):
    raw.produce(topic, batch(bytes(1000)))
    (folder,) = raw.ask("DescribeLogDirs", topics=None).results
    (found,) = (each.partitions for each in folder.topics if each.name == topic)
    assert [(each.partition_index, each.partition_size // 1000) for each in found] == [(0, 1), (1, 0)]
    (folder,) = raw.ask("DescribeLogDirs", topics=[{"topic": topic, "partitions": [1]}]).results
    assert [[each.partition_index for each in named.partitions] for named in folder.topics] == [[1]]


def test_a_partition_that_moves_is_listed():
    moving = messages.Partition(partition=1, replicas=["a", "b", "c"], isr=["a", "b"], target=["b", "c"])
    topic = messages.Topic(name="t", partitions=[messages.Partition(partition=0, replicas=["a"]), moving])
    session = SimpleNamespace(
        client=SimpleNamespace(refresh=lambda: asyncio.sleep(0), topics={"t": topic}),
        gateway=SimpleNamespace(monitor=SimpleNamespace(brokers=SimpleNamespace(ids={"a": 1, "b": 2, "c": 3}))),
    )
    found = asyncio.run(inventory.list_partition_reassignments(session, SimpleNamespace(topics=None)))
    listed = {"partition_index": 1, "replicas": [1, 2, 3], "adding_replicas": [3], "removing_replicas": [1]}
    assert found == {"topics": [{"name": "t", "partitions": [listed]}]}


def test_a_topic_that_exists_is_called_so_whatever_else_is_wrong(raw, topic):
    wanted = [{"name": name, "num_partitions": 1, "replication_factor": 3} for name in (topic, f"{topic}-new")]
    found = [each.error_code for each in raw.ask("CreateTopics", topics=wanted).topics]
    assert found == [Code.TOPIC_ALREADY_EXISTS, Code.INVALID_REPLICATION_FACTOR]


@pytest.mark.keyless("it has its own cluster, whose gateway takes no login")
def test_max_message_bytes_holds_as_what_the_node_with_the_smallest_limit_takes(tmp_path):
    cluster = ClusterProcesses(tmp_path, 2, session_timeout="10s", kafka={})
    small = cluster.nodes["node2"].config
    small.write_text(json.dumps(json.loads(small.read_text()) | {"limits": {"frame": "8MiB"}}))
    with cluster, RawClient(cluster.nodes["node1"].kafka) as raw:
        create(raw, "orders", {"max.message.bytes": "10485760"})
        assert cluster.admin.describe_topic("orders").settings["max_batch"] == "8128KiB"
