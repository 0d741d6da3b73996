"""Failures that users of other Kafka-compatible brokers have reported. `test_failover.py` repeats batches too."""

from __future__ import annotations

from time import monotonic

import pytest
from gateways.kafka.kafka_clients import NOW, batch, batches_in, member, stored, values_in
from support.patience import PATIENCE
from support.rawclient import RawClient
from support.unreadable import skip_record_check

from zbroker import Producer
from zbroker.gateways.kafka.errors import Code
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, set_producer
from zbroker.testing.nodes import wait_for


def test_responses_come_in_the_order_of_their_requests(raw, topic):
    """kop#113"""
    for number in range(5):
        raw.send_produce(topic, batch(b"%d" % number))
    raw.send("ApiVersions")
    raw.send_fetch(topic, 0)
    assert [raw.produced().base_offset for _ in range(5)] == [0, 1, 2, 3, 4]
    assert raw.receive().api_keys
    assert values_in(raw.fetched()) == [b"0", b"1", b"2", b"3", b"4"]


def test_batches_in_flight_are_appended_in_order_also_to_a_topic_that_is_new(raw, admin, name):
    """kop#253, kop#1174"""
    producer = raw.new_producer()
    admin.create_topic(name)
    for number in range(50):
        raw.send_produce(name, batch(bytes(300_000 if number % 10 == 0 else 1), base_sequence=number, **producer))
    assert [raw.produced().base_offset for _ in range(50)] == list(range(50))


def test_acks_0_gets_no_response(raw, topic):
    """kop#1898"""
    raw.send_produce(topic, batch(b"a"), acks=0)
    assert raw.produce(topic, batch(b"b"), acks=1).base_offset == 1


def test_the_response_has_the_first_offset_of_the_batch(node, raw, topic):
    """kop#335"""
    offsets = [raw.produce(topic, batch(b"first", b"b", b"c")).base_offset for _ in range(2)]
    assert offsets == [each.offset for each in stored(node.servers, topic, 6) if each.value == b"first"] == [0, 3]


def test_describing_a_topic_does_not_create_it(raw, admin, name):
    """kop#274"""
    (found,) = raw.ask("Metadata", topics=[{"name": name}], allow_auto_topic_creation=False).topics
    assert found.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert name not in [each.name for each in admin.topics()]
    assert len(raw.ask("Metadata", topics=[{"name": name}]).topics[0].partitions) == 2


def test_read_committed_reads_up_to_the_high_watermark(raw, topic):
    """kop#1321"""
    raw.produce(topic, batch(b"a", b"b"))
    found = raw.fetch(topic, isolation_level=1)
    assert (values_in(found), found.last_stable_offset, found.high_watermark) == ([b"a", b"b"], 2, 2)


@pytest.mark.slow
def test_a_thousand_partitions_in_one_request(raw, admin, name):
    """kop#354, kop#654, kop#1645"""
    admin.create_topic(name, partitions=1000)
    wanted = [{"name": name, "partitions": [{"partition_index": at, "timestamp": -1} for at in range(1000)]}]
    wait_for(
        lambda: all(each.offset == 0 for each in raw.ask("ListOffsets", topics=wanted).topics[0].partitions), PATIENCE
    )
    raw.send_produce(name, *(batch(b"%d" % at) for at in range(1000)))
    assert [each.base_offset for each in raw.receive().responses[0].partition_responses] == [0] * 1000
    raw.send_fetch(name, *[0] * 1000, max_wait_ms=100)
    assert list(map(values_in, raw.receive().responses[0].partitions)) == [[b"%d" % at] for at in range(1000)]
    offsets = [{"partition_index": at, "committed_offset": 1, "committed_metadata": "m" * 100} for at in range(1000)]
    raw.ask("OffsetCommit", group_id=name, topics=[{"name": name, "partitions": offsets}])
    assert raw.committed(name) == [1] * 1000
    admin.delete_topic(name)


@pytest.mark.parametrize("state", ["PreparingRebalance", "CompletingRebalance", "Stable"])
def test_a_member_that_leaves_holds_nobody_up(connect, name, state):
    """kop#380"""
    leaver, other = connect(), connect()
    first = leaver.join_alone(name)
    other.send_join(name, other.new_member_id(name))
    wait_for(lambda: len(leaver.group(name).members) == 2)
    if state != "PreparingRebalance":
        leaver.send_join(name, first["member_id"])
        first, second = leaver.joined(name), other.joined(name)
    if state == "Stable":
        leaver.ask("SyncGroup", **first)
    assert leaver.group(name).group_state == state
    assert leaver.ask("LeaveGroup", 2, **first).error_code == 0
    if state != "PreparingRebalance":
        assert other.ask("SyncGroup", **second).error_code == Code.REBALANCE_IN_PROGRESS
        other.send_join(name, second["member_id"])
    reply = other.receive()
    assert [each.member_id for each in reply.members] == [reply.member_id] == [reply.leader]


def test_a_member_that_got_an_id_and_died_holds_nobody_up(connect, raw, name):
    """redpanda#3898, redpanda#22749"""
    with connect() as dying:
        dying.new_member_id(name)
    me = raw.join_alone(name)
    assert [each.member_id for each in raw.group(name).members] == [me["member_id"]]


def join_together(clients, group):
    """The first one leads."""
    leader = clients[0].join_alone(group)
    for client, member_id in [(each, each.new_member_id(group)) for each in clients[1:]]:
        client.send_join(group, member_id)
    wait_for(lambda: len(clients[0].group(group).members) == len(clients))
    clients[0].send_join(group, leader["member_id"])
    return [client.joined(group) for client in clients]


def test_members_that_join_at_once_are_all_known(connect, name):
    """tansu: UNKNOWN_MEMBER_ID"""
    clients = [connect() for _ in range(4)]
    members = join_together(clients, name)
    assert [each["generation_id"] for each in members] == [2] * 4
    assert [client.ask("Heartbeat", **me).error_code for client, me in zip(clients, members, strict=True)] == [0] * 4


def test_sync_group_has_the_assignment_before_and_after_the_leader_brings_it(connect, name):
    """tansu#679"""
    leader, early, late = clients = [connect() for _ in range(3)]
    members = join_together(clients, name)
    early.send("SyncGroup", **members[1])
    assert leader.group(name).group_state == "CompletingRebalance"
    shares = [{"member_id": each["member_id"], "assignment": b"%d" % at} for at, each in enumerate(members)]
    assert leader.ask("SyncGroup", assignments=shares, **members[0]).assignment == b"0"
    assert (early.receive().assignment, late.ask("SyncGroup", **members[2]).assignment) == (b"1", b"2")


def test_a_static_member_restarts_and_nothing_moves(raw, name):
    """redpanda#4189"""
    raw.send_join(name, group_instance_id="a")
    old = raw.joined(name)
    raw.ask("SyncGroup", assignments=[{**old, "assignment": b"mine"}], **old)
    raw.send_join(name, group_instance_id="a")
    new = raw.joined(name)
    assert (new["generation_id"], raw.ask("SyncGroup", **new).assignment) == (old["generation_id"], b"mine")
    assert raw.ask("Heartbeat", group_instance_id="a", **old).error_code == Code.FENCED_INSTANCE_ID


def test_a_fetch_inside_a_batch_gets_that_batch(raw, topic):
    """tansu"""
    raw.fetch(topic, max_wait_ms=50)  # the batch is pushed to the gateway, too
    raw.produce(topic, batch(b"a", b"b", b"c"))
    assert values_in(raw.fetch(topic, 2, max_wait_ms=30_000)) == [b"a", b"b", b"c"]


def test_only_records_take_offsets(raw, admin, topic):
    """redpanda#1135, redpanda#1184, redpanda#25918. test_failover.py checks the same for changes of the leader."""
    raw.produce(topic, batch(b"a", base_sequence=0, **raw.new_producer()))
    admin.alter_topic(topic, retention="1d", partitions=3)
    raw.produce(topic, batch(b"b"))
    assert raw.offset_at(topic, -1).offset == len(values_in(raw.fetch(topic))) == 2


@pytest.mark.slow
def test_a_consumer_reaches_the_end_of_a_compacted_topic(node, raw, admin, name):
    """redpanda#8698, kafkajs#562"""
    admin.create_topic(name, cleanup="compact", segment_age="50ms", tombstone_grace="0ms", min_dirty=1)
    with Producer(node.servers) as producer:
        producer.send_many(name, [b"kept", b"old"], keys=[b"a", b"b"]).result(PATIENCE)
    for value in (b"newer", None):
        raw.produce(name, batch(value, key=b"b"))
    wait_for(lambda: values_in(raw.fetch(name)) == [b"kept"], PATIENCE, "compaction")
    for offset in range(4):
        last = batches_in(raw.fetch(name, offset).records)[-1]
        assert last.base_offset + last.last_offset_delta + 1 == raw.offset_at(name, -1).offset == 4
        assert not last.is_control_batch
    raw.ask("ApiVersions", client_software_name="librdkafka", client_software_version="2.0.2")
    last = batches_in(raw.fetch(name).records)[-1]
    assert (last.is_control_batch, last.base_offset) == (True, 3)


@pytest.mark.long
def test_librdkafkas_position_passes_removed_records_at_the_end(node, raw, admin, name):
    def ends_are_removed():
        raw.send_fetch(name, 0, 0, 0)
        partitions = raw.receive().responses[0].partitions
        assert not any(each.is_control_batch for partition in partitions for each in batches_in(partition.records))
        return list(map(values_in, partitions)) == [[b"kept"], [b"kept"], []]

    def is_at_the_ends():
        values.extend(each.value() for each in consumer.consume(10, 0.05))
        return [each.offset for each in consumer.position(consumer.assignment())] == [2, 2, 1]

    admin.create_topic(name, partitions=3, cleanup="compact", segment_age="50ms", tombstone_grace="0ms", min_dirty=1)
    with Producer(node.servers) as producer:
        producer.send_many(name, [b"kept", None], keys=[b"a", b"b"], partition=0).result(PATIENCE)
        for partition, key, value in (1, b"a", b"kept"), (1, b"b", None), (2, b"b", None):
            producer.send(name, value, key=key, partition=partition).result(PATIENCE)
    wait_for(ends_are_removed, PATIENCE, "compaction")
    values = []
    with member(node.kafka, node.key, name, name, fetch_wait_max_ms=20) as consumer:
        wait_for(is_at_the_ends, PATIENCE, "the positions")
    assert values == [b"kept", b"kept"]


def test_the_log_names_the_setting_for_a_client_with_an_old_protocol(node, raw, topic):
    assert raw.produce(topic, batch(b"a"), version=2).error_code == Code.UNSUPPORTED_VERSION
    wait_for(lambda: "before Kafka 0.11; set the Kafka version" in node.said(), PATIENCE, "the advice")


@pytest.mark.soak
def test_only_the_last_batch_of_a_response_is_empty(raw, admin, name):
    """kafka-go panics at two empty batches in a row, and goes back to offset 1 after one that comes alone and early."""

    def counts(**fields):
        return [len(list(each)) for each in batches_in(raw.fetch(name, **fields).records)]

    admin.create_topic(name, cleanup="compact", segment_age="50ms", tombstone_grace="0ms", min_dirty=1)
    for value in (b"a", b"b", None):  # each producer's last batch stays, even without records
        raw.produce(name, batch(value, key=b"gone", base_sequence=0, **raw.new_producer()))
    wait_for(lambda: not any(values_in(raw.fetch(name, offset)) for offset in range(3)), PATIENCE, "compaction")
    asked_at = monotonic()
    assert counts(max_wait_ms=100) == [0]
    assert monotonic() - asked_at > 0.1
    raw.produce(name, batch(b"new", key=b"kept"))
    assert counts(max_wait_ms=30_000) == [1]


def test_a_search_by_time_finds_the_first_record_that_is_as_late_or_nothing(raw, topic):
    """redpanda#4308, kop#334"""
    raw.produce(topic, batch(b"a", b"b", b"c", times=[NOW, NOW + 10, NOW + 20]))
    found = [raw.offset_at(topic, time) for time in (0, NOW + 1, NOW + 20, NOW + 21)]
    assert [(each.offset, each.timestamp) for each in found] == [(0, NOW), (1, NOW + 10), (2, NOW + 20), (-1, -1)]


def test_the_max_timestamp_of_a_client_is_not_trusted(raw, topic):
    """redpanda#25769"""
    raw.produce(topic, batch(b"a", b"b", b"c", times=[NOW, NOW + 500, NOW - 1], max_timestamp=NOW - 1))
    assert raw.offset_at(topic, NOW + 400).offset == 1
    assert batches_in(raw.fetch(topic).records)[0].max_timestamp == NOW + 500


def test_a_repeated_batch_gets_its_first_offset_again(connect, raw, topic):
    """redpanda#3039"""
    producer = raw.new_producer()
    batches = [batch(b"x", base_sequence=number, **producer) for number in range(5)]
    for client in (raw, connect()):
        assert [client.produce(topic, each).base_offset for each in batches] == [0, 1, 2, 3, 4]
    assert raw.produce(topic, batch(b"x", base_sequence=6, **producer)).error_code == Code.OUT_OF_ORDER_SEQUENCE_NUMBER


def use_up_sequences(node, topic, producer_id):
    """Writes all but the last 1024 of Kafka's sequences, as compressed batches of removed records."""
    span = 2**21 - 1
    data = encode_batch([None] * span, base_timestamp=NOW, max_timestamp=NOW, codec=2)
    with RawClient(node.servers, node.key or None) as client:
        skip_record_check(client)  # or the leader would decode two billion records
        for number in range(1024):
            set_producer(data, producer_id, 0, number * span)
            reply = client.ask(messages.Produce(topic=topic), data, timeout=PATIENCE)
            assert isinstance(reply, messages.ProduceReply)


@pytest.mark.slow
@pytest.mark.long
def test_sequences_wrap(node, connect, raw, topic):
    """redpanda#4854"""
    producer = raw.new_producer()
    use_up_sequences(node, topic, producer["producer_id"])
    assert raw.produce(topic, batch(*[b""] * 1024, base_sequence=2**31 - 1024, **producer)).error_code == 0
    wrapped = batch(b"wrapped", base_sequence=0, **producer)
    assert raw.produce(topic, wrapped).base_offset == 2**31
    reconnected = connect()
    assert reconnected.produce(topic, wrapped).error_code == Code.NOT_LEADER_OR_FOLLOWER  # which clients repeat
    assert reconnected.produce(topic, wrapped).base_offset == 2**31
    assert reconnected.produce(topic, batch(b"next", base_sequence=1, **producer)).base_offset == 2**31 + 1


def test_a_producer_that_was_forgotten_goes_on_and_can_renew_its_epoch(raw, topic):
    """redpanda#22670"""
    producer = raw.new_producer()
    for sequence in (7, 8):
        raw.send_produce(topic, batch(b"x", base_sequence=sequence, **producer))
    assert [raw.produced().base_offset for _ in range(2)] == [0, 1]
    assert raw.produce(topic, batch(b"x", base_sequence=0, **producer | {"producer_epoch": 1})).base_offset == 2


def test_there_are_no_fetch_sessions(raw, topic):
    """redpanda#1123, redpanda#11748, kafka-python#2575"""
    raw.send_fetch(topic, 0, 0, session_epoch=0)
    reply = raw.receive()
    assert (reply.error_code, reply.session_id, len(reply.responses[0].partitions)) == (0, 0, 2)
    assert raw.ask("Fetch", session_id=5, session_epoch=1).error_code == Code.FETCH_SESSION_ID_NOT_FOUND


def test_consumers_get_no_leader_epoch_to_check(raw, topic):
    """redpanda#5435, automq#2863"""
    assert 23 not in [each.api_key for each in raw.ask("ApiVersions").api_keys]
    raw.produce(topic, batch(b"a"))
    assert batches_in(raw.fetch(topic).records)[0].leader_epoch == raw.offset_at(topic, -1).leader_epoch == -1


def test_a_topic_that_is_created_again_is_served(raw, topic):
    """librdkafka#4898"""
    raw.fetch(topic, max_wait_ms=50)
    raw.produce(topic, batch(b"old"))
    (before,) = raw.ask("Metadata", topics=[{"name": topic}]).topics
    raw.ask("DeleteTopics", topics=[{"topic_id": before.topic_id}])
    (after,) = raw.ask("Metadata", topics=[{"name": topic}]).topics
    assert after.topic_id != before.topic_id
    assert {each.leader_epoch for each in before.partitions + after.partitions} == {-1}
    raw.produce(topic, batch(b"new"))
    assert values_in(raw.fetch(topic, max_wait_ms=30_000)) == [b"new"]


def test_configs_are_described_as_they_were_set_and_can_be_set_back(node, raw, admin, name):
    """redpanda#591, redpanda#135, redpanda#4310, event-hubs#61"""
    resource = {"resource_type": 2, "resource_name": name}

    def described():
        return {each.name: each.value for each in raw.ask("DescribeConfigs", resources=[resource]).results[0].configs}

    def listed(configs):
        return [{"name": config, "value": value} for config, value in configs.items()]

    given = {"cleanup.policy": "compact", "retention.ms": "-1", "min.cleanable.dirty.ratio": "0.25"}
    wanted = {
        "name": name,
        "num_partitions": -1,
        "replication_factor": -1,
        "configs": listed(given | {"flush.ms": "5"}),
    }
    assert raw.ask("CreateTopics", topics=[wanted]).topics[0].error_code == 0
    assert (before := described()).items() >= given.items()
    assert admin.describe_topic(name).settings["retention"] == "forever"
    assert f"topic {name!r}" not in node.said()  # the finding `kafka_configs_differ` has the differences that matter
    for api in ("AlterConfigs", "IncrementalAlterConfigs"):
        assert raw.ask(api, resources=[{**resource, "configs": listed(before)}]).responses[0].error_code == 0
    changes = [
        {"name": "retention.ms", "config_operation": 1},
        {"name": "cleanup.policy", "config_operation": 2, "value": "delete"},
    ]
    raw.ask("IncrementalAlterConfigs", resources=[{**resource, "configs": changes}])
    assert described() == before | {"retention.ms": "172800000", "cleanup.policy": "compact,delete"}


def test_a_group_without_members_is_empty_and_keeps_its_offsets(raw, topic):
    """kafkactl#217, sarama#2677"""
    assert raw.group(topic).group_state == "Dead"
    me = raw.join_alone(topic)
    assert raw.commit(topic, 7, **me) == 0
    assert raw.commit(topic, 0, group_id=topic) == Code.UNKNOWN_MEMBER_ID
    raw.ask("LeaveGroup", 2, **me)
    assert (raw.group(topic).group_state, raw.committed(topic)) == ("Empty", [7])
    assert topic in [each.group_id for each in raw.ask("ListGroups", states_filter=["Empty"]).groups]
    assert (raw.commit(topic, 3, group_id=topic), raw.committed(topic)) == (0, [3])


def test_the_log_names_a_consumer_that_is_beyond_the_end(node, raw, topic):
    assert raw.fetch(topic, 5).error_code == Code.OFFSET_OUT_OF_RANGE
    wait_for(lambda: "the consumer may skip new records" in node.said(), PATIENCE, "the warning")


def test_a_forgotten_member_cannot_commit_its_positions_without_its_id(raw, connect, topic):
    assert raw.ask("Heartbeat", group_id=topic, member_id="m", generation_id=3).error_code == Code.UNKNOWN_MEMBER_ID
    assert raw.commit(topic, 5, group_id=topic) == Code.UNKNOWN_MEMBER_ID
    assert connect().commit(topic, 0, group_id=topic) == Code.NONE


def test_the_log_names_a_forgotten_member_without_a_committed_offset(node, raw, admin, topic):
    empty = f"{topic}-empty"
    admin.create_topic(empty)
    assert raw.produce(topic, batch(b"a")).error_code == Code.NONE
    assert raw.ask("Heartbeat", group_id=topic, member_id="m", generation_id=3).error_code == Code.UNKNOWN_MEMBER_ID
    topics = [{"name": name, "partition_indexes": [0]} for name in (empty, topic)]
    raw.ask("OffsetFetch", 7, group_id=topic, topics=topics)
    wait_for(lambda: f"{topic!r} has no committed offset" in node.said(), PATIENCE, "the warning")
    assert "skips the records that arrived meanwhile" in node.said()
    assert f"{empty!r} has no committed offset" not in node.said()
