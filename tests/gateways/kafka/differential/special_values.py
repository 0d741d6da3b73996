"""Scenarios with the values that mean something special in Kafka's requests: -1, -2, null and empty."""

from __future__ import annotations

from gateways.kafka.differential.scenarios import (
    APPEND,
    SUBTRACT,
    Transaction,
    as_committer,
    commit,
    committed,
    fetch,
    identity,
    leave,
    list_offsets,
    produce,
    scenario,
    send_join,
    sync,
)
from gateways.kafka.kafka_clients import batch


@scenario
def special_records(side):
    topic, good = side.create(partitions=2), batch(b"a", b"b")
    for step, fields in {
        "timeout -1": {"timeout_ms": -1, "acks": 1}, "acks -2": {"acks": -2},
        "empty transactional id": {"transactional_id": ""}, "no topics": {"topic_data": []},
        "no partitions": {"topic_data": [{"name": topic}]},
    }.items():  # fmt: skip
        produce(side, step, topic, good, **fields)
    produce(side, "empty records", topic, b"")
    produce(side, "partition -1", topic, good, partition=-1)
    produce(side, "empty name", "", good)
    produce(side, "sequence -1", topic, batch(b"a", producer_id=77, producer_epoch=0), partition=1)
    produce(side, "a sequence without a producer", side.create("-b"), batch(b"a", base_sequence=5))
    for session_id, epoch in ((-1, -1), (5, -1), (0, 1), (0, -2), (-1, 1)):
        fetch(
            side,
            f"session {session_id}, epoch {epoch}",
            topic,
            {0: 0},
            least=7,
            session_id=session_id,
            session_epoch=epoch,
        )
    for session_id in (0, 5):
        fetch(
            side,
            f"opens session {session_id}",
            topic,
            {0: 0},
            least=7,
            session_id=session_id,
            session_epoch=0,
            shown=_has_no_session,
        )
    for step, fields in {
        "wait -1": {"max_wait_ms": -1, "min_bytes": 10**6}, "least -1": {"max_wait_ms": 60_000, "min_bytes": -1},
        "most 0": {"max_bytes": 0}, "most -1": {"max_bytes": -1}, "most 0 a partition": {"partition_max_bytes": 0},
        "most -1 a partition": {"partition_max_bytes": -1}, "replica -2": {"replica_id": -2},
    }.items():  # fmt: skip
        fetch(side, step, topic, {0: 0}, **fields)
    fetch(side, "offset -1", topic, {0: -1})
    fetch(side, "offset -2", topic, {0: -2})
    fetch(side, "partition -1", topic, {-1: 0})
    fetch(side, "empty name", "", {0: 0})
    fetch(side, "no partitions", topic, {}, min_bytes=1, max_wait_ms=60_000)
    for timestamp in (0, -4, -5, -6, -100):
        list_offsets(side, f"timestamp {timestamp}", topic, timestamp)
    list_offsets(side, "partition -1", topic, -1, partition=-1)
    list_offsets(side, "empty name", "", -1)
    side.ask("ListOffsets", "replica -2", replica_id=-2, topics=[{"name": topic, "partitions": [{"timestamp": -1}]}])
    for step, wanted in {"offset 0": {}, "partition -1": {"partition_index": -1}, "offset 1": {"offset": 1}}.items():
        side.ask("DeleteRecords", step, topics=[{"name": topic, "partitions": [wanted]}], timeout_ms=30_000)
    produce(side, "after a deletion", topic, good)
    side.ask("DescribeProducers", "partition -1", topics=[{"name": topic, "partition_indexes": [-1]}])


def _has_no_session(reply):
    reply.session_id = 0  # a broker may decline to open a session
    return reply


@scenario
def empty_lists(side):
    for api in (
        "Fetch", "ListOffsets", "DescribeGroups", "CreateTopics", "DeleteTopics", "DeleteRecords", "WriteTxnMarkers",
        "DescribeConfigs", "AlterConfigs", "IncrementalAlterConfigs", "CreatePartitions", "DeleteGroups",
        "DescribeProducers", "DescribeTransactions", "ConsumerGroupDescribe",
    ):  # fmt: skip
        side.ask(api, "an empty list", least=1 if api == "DescribeConfigs" else 0, replica_id=-1)
    side.ask("FindCoordinator", "an empty list", least=4)
    side.ask("OffsetFetch", "an empty list", group_id=side.name)
    side.ask("OffsetCommit", "an empty list", least=2, group_id=side.name)
    side.ask("LeaveGroup", "an empty list", least=3, group_id=side.name)
    side.ask("ListPartitionReassignments", "an empty list", topics=[])


@scenario
def special_topics(side):
    topic = side.create()
    known = side.client().ask("Metadata", topics=[{"name": topic}]).topics[0].topic_id
    side.ask("Metadata", "empty name", topics=[{"name": ""}])
    side.ask("Metadata", "by id, with an empty name", least=12, topics=[{"topic_id": known, "name": ""}])
    side.ask("Metadata", "neither name nor id", least=10, topics=[{"name": None}], shown=lambda reply: reply.topics)
    side.ask("DescribeCluster", "endpoint type 0", least=1, endpoint_type=0)
    wanted = [
        {"name": "", "num_partitions": 1, "replication_factor": 1},
        {"name": f"{topic}-a", "num_partitions": -2, "replication_factor": 1},
        {"name": f"{topic}-b", "num_partitions": 1, "replication_factor": -2},
        {"name": f"{topic}-c", "num_partitions": -1, "replication_factor": -1, "assignments": [{"broker_ids": []}]},
    ]
    side.ask("CreateTopics", "special", topics=wanted)
    side.ask("DeleteTopics", "empty name", topic_names=[""], topics=[{"name": ""}], timeout_ms=30_000)
    for step, fields in {
        "count -1": {"count": -1}, "no assignments": {"assignments": []}, "empty name": {"name": ""},
        "no brokers": {"assignments": [{"broker_ids": []}]},
    }.items():  # fmt: skip
        more = [{"name": topic, "count": 2, "assignments": None, **fields}]
        side.ask("CreatePartitions", step, topics=more, validate_only=True, timeout_ms=30_000)
    resource = {"resource_type": 2, "resource_name": topic}

    def has_configs(reply):
        reply.results[0].configs = bool(reply.results[0].configs)
        return reply

    side.ask(
        "DescribeConfigs", "no keys", least=1, resources=[{**resource, "configuration_keys": []}], shown=has_configs
    )
    for kind in (2, 32):
        unnamed = [{"resource_type": kind, "resource_name": ""}]
        side.ask("DescribeConfigs", f"empty name of type {kind}", least=1, resources=unnamed, shown=has_configs)
    for api in ("AlterConfigs", "IncrementalAlterConfigs"):
        side.ask(api, "no configs", resources=[resource])
        for kind in (2, 32):
            side.ask(api, f"empty name of type {kind}", resources=[{"resource_type": kind, "resource_name": ""}])
    for operation in (APPEND, SUBTRACT, -1):
        for value in ("", None):
            change = {"name": "cleanup.policy", "config_operation": operation, "value": value}
            step = f"operation {operation} with {value!r}"
            side.ask("IncrementalAlterConfigs", step, resources=[{**resource, "configs": [change]}], validate_only=True)
    side.ask("DescribeLogDirs", "no partitions", topics=[{"topic": topic}])


@scenario
def special_offsets(side):
    topic = side.create(partitions=4)
    commit(side, "before the negative", {0: 5, 1: 5, 2: 5})
    commit(side, "negative", {0: -1, 1: -2, 2: -3, -1: 1, 9: -2})
    committed(side, "negative", [0, 1, 2])
    committed(side, "partition -1", [-1])
    committed(side, "no topics", [])
    commit(side, "empty topic", {}, topics=[{"name": "", "partitions": [{}]}])
    commit(side, "generation -1 with an id", {3: 1}, member_id="m")
    commit(side, "generation -2", {3: 2}, generation_id_or_member_epoch=-2)
    commit(side, "retention -1", {3: 4}, retention_time_ms=-1, metadata=None)
    committed(side, "special", [3])
    wanted = {"group_id": topic, "topics": [{"name": topic}]}
    side.ask("OffsetFetch", "no partitions", groups=[wanted], **wanted)
    side.ask(
        "OffsetDelete",
        "partition -1",
        group_id=topic,
        topics=[{"name": topic, "partitions": [{"partition_index": -1}]}],
    )
    side.ask("OffsetDelete", "no topics", group_id=topic)
    commit(side, "generation 0 without an id", {3: 3}, generation_id_or_member_epoch=0)


@scenario
def empty_group_id(side):
    topic = side.create()
    for kind in (0, 1):
        side.ask("FindCoordinator", f"empty key of type {kind}", least=kind, key_type=kind, coordinator_keys=[""])
    side.ask("FindCoordinator", "type -1", least=1, key_type=-1, key=topic, coordinator_keys=[topic])
    commit(side, "empty group id", {0: 1}, group_id="")
    wanted = {"topics": [{"name": topic, "partition_indexes": [0]}]}
    side.ask("OffsetFetch", "empty group id", groups=[wanted], **wanted)
    for api in (
        "Heartbeat",
        "SyncGroup",
        "LeaveGroup",
        "OffsetDelete",
        "ConsumerGroupHeartbeat",
        "ShareGroupHeartbeat",
    ):
        side.ask(
            api, "empty group id", member_id="m", members=[{"member_id": "m"}], protocol_type="a", protocol_name="b"
        )
    side.ask("ConsumerGroupDescribe", "empty group id", group_ids=[""])
    side.ask("DeleteGroups", "empty group id", groups_names=[""])
    side.ask("DescribeGroups", "empty group id", groups=[""])


@scenario
def special_members(side):
    side.create()
    for step, fields in {"session -1": {"session_timeout_ms": -1}, "empty type": {"protocol_type": ""}}.items():
        send_join(side, step, "a", group_id=f"{side.name}-refused", **fields)
        side.receive("a")
    send_join(side, "special", "a", least=5, group_instance_id="one")
    me = identity(side, side.receive("a"))
    sync(side, "null protocol", me, least=5, protocol_type=None, protocol_name=None)
    sync(side, "no assignments", me)
    for step, fields in {
        "generation -1": {"generation_id": -1}, "empty id": {"member_id": ""},
        "empty instance": {"group_instance_id": ""},
    }.items():  # fmt: skip
        side.ask("Heartbeat", step, least=3, **me | fields)
        sync(side, step, me | fields, least=3)
        who = as_committer(me | fields) | {"group_instance_id": fields.get("group_instance_id")}
        commit(side, f"member, {step}", {0: 1}, least=7, on=step, **who)
    leave(side, "empty id")
    leave(side, "null instance", me["member_id"])
    send_join(side, "empty instance", "a", least=5, group_instance_id="", group_id=f"{side.name}-b")
    reply = side.receive("a")
    sync(side, "of the empty instance", identity(side, reply), least=3, group_id=f"{side.name}-b", group_instance_id="")


@scenario
def special_heartbeats(side):
    topic = side.create()
    usual = {
        "member_id": "a",
        "rebalance_timeout_ms": 60_000,
        "subscribed_topic_names": [topic],
        "topic_partitions": [],
    }

    def only_code(reply):
        return reply.error_code

    for number, (step, fields) in enumerate({
        "empty instance": {"instance_id": ""}, "empty rack": {"rack_id": ""}, "empty assignor": {"server_assignor": ""},
        "empty id": {"member_id": ""}, "timeout -1": {"rebalance_timeout_ms": -1},
        "null partitions": {"topic_partitions": None}, "no topics": {"subscribed_topic_names": []},
        "empty expression": {"subscribed_topic_regex": ""},
        "only an empty expression": {"subscribed_topic_regex": "", "subscribed_topic_names": None},
    }.items()):  # fmt: skip
        side.ask("ConsumerGroupHeartbeat", step, group_id=f"{topic}-{number}", shown=only_code, **usual | fields)
    for epoch in (-3, -2, -1):
        group = f"{topic}-e{epoch}"
        side.client().ask("ConsumerGroupHeartbeat", group_id=group, **usual)
        side.ask(
            "ConsumerGroupHeartbeat",
            f"epoch {epoch}",
            group_id=group,
            member_id="a",
            member_epoch=epoch,
            shown=only_code,
        )
        side.ask(
            "ConsumerGroupDescribe",
            f"epoch {epoch}",
            group_ids=[group],
            shown=lambda reply: len(reply.groups[0].members),
        )
    side.client().ask("ConsumerGroupHeartbeat", group_id=topic, instance_id="one", **usual)
    side.ask(
        "ConsumerGroupHeartbeat",
        "static, epoch -1",
        group_id=topic,
        member_id="a",
        member_epoch=-1,
        instance_id="one",
        shown=only_code,
    )
    side.ask(
        "ConsumerGroupDescribe", "static, epoch -1", group_ids=[topic], shown=lambda reply: len(reply.groups[0].members)
    )
    for step, fields in {
        "epoch -2": {"member_epoch": -2}, "empty rack": {"rack_id": ""}, "no topics": {"subscribed_topic_names": []},
    }.items():  # fmt: skip
        side.ask("ShareGroupHeartbeat", step, group_id=f"{topic}-share", shown=only_code, **usual | fields)
    for api in ("ShareFetch", "ShareAcknowledge"):
        for step, fields in {
            "null group": {"group_id": None}, "empty group": {"group_id": ""}, "null member": {"member_id": None},
            "closes no session": {"share_session_epoch": -1}, "epoch -2": {"share_session_epoch": -2},
        }.items():  # fmt: skip
            me = {"group_id": f"{topic}-share", "member_id": "A" * 21 + "Q", "share_session_epoch": 1}
            side.ask(api, step, shown=only_code, **me | fields)


@scenario
def special_transactions(side):
    name = side.create()
    side.ask("InitProducerId", "no id, timeout -1", transaction_timeout_ms=-1)
    for step, fields in {"only a producer id": {"producer_id": 5}, "only an epoch": {"producer_epoch": 0}}.items():
        side.ask("InitProducerId", step, least=3, **fields)
        side.ask(
            "InitProducerId",
            f"{step}, transactional",
            least=3,
            transactional_id=f"{name}-b",
            transaction_timeout_ms=1000,
            **fields,
        )
    writer = Transaction(side)
    writer.init("timeout -1", transaction_timeout_ms=-1)
    writer.add("partition -1", -1)
    writer.add("no partitions")
    writer.add("special", 0)
    for step, me in {
        "producer -1": {"producer_id": -1}, "epoch -1": {"producer_epoch": -1}, "empty id": {"transactional_id": ""},
    }.items():  # fmt: skip
        writer.add(step, 0, **me)
        side.ask("AddOffsetsToTxn", step, group_id=name, **writer.me | me)
        side.ask("EndTxn", step, committed=True, **writer.me | me)
    side.ask("AddOffsetsToTxn", "special", group_id=name, **writer.me)
    writer.commit_offset("generation -1 with an id", 1, least=3, member_id="m")
    writer.commit_offset("generation 1 without an id", 1, least=3, generation_id=1)
    writer.commit_offset("offset -2", -2)
    writer.end("special", True)
    side.ask("DescribeTransactions", "empty id", transactional_ids=[""])
    for least_age in (-2, 0):
        side.ask(
            "ListTransactions",
            f"duration {least_age}",
            least=1,
            producer_id_filters=[writer.me["producer_id"]],
            duration_filter=least_age,
        )
