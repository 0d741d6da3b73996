"""What both brokers are asked. Each scenario runs once a round, with that round's versions and dice."""

from __future__ import annotations

import time
from types import SimpleNamespace

from gateways.kafka.kafka_clients import NOW, altered, batch, values_in
from kafka.record.default_records import DefaultRecordBatchBuilder
from support.patience import PATIENCE

from zbroker.gateways.kafka import codecs
from zbroker.gateways.kafka.apis.configs import GROUP
from zbroker.gateways.kafka.consumer_protocol import encode_assignment, encode_subscription
from zbroker.gateways.kafka.records import HEADER, TRANSACTIONAL
from zbroker.gateways.kafka.share_session import ACCEPT, REJECT, RELEASE, RENEW
from zbroker.shared.kafka.configs import CONFIGS
from zbroker.testing.nodes import wait_for

SCENARIOS = []
SET, DELETE, APPEND, SUBTRACT = range(4)
VALUES = {
    "cleanup.policy": ["delete", "compact", "delete,compact", "compact, delete", "none"],
    "compression.type": ["producer", "zstd", "brotli"],
    "compression.zstd.level": ["3", "19", "23"],
    "delete.retention.ms": ["0", "86400000", "9223372036854775807", "-1"],
    "flush.messages": ["1", "0"],
    "leader.replication.throttled.replicas": ["*", "0:1,1:1", "one"],
    "local.retention.ms": ["-2", "-3"],
    "max.message.bytes": ["0", "500", "1048588", "10485760", "2147483647", "2147483648", "1MiB"],
    "message.timestamp.after.max.ms": ["3600000", "-1"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "logappendtime"],
    "min.cleanable.dirty.ratio": ["0", "0.001", ".5", "1", "1.5"],
    "min.compaction.lag.ms": ["0", "60000", "1.0"],
    "min.insync.replicas": ["1", "2", "0"],
    "preallocate": ["TRUE", "false", "yes"],
    "remote.storage.enable": ["false", "true"],
    "retention.bytes": ["-1", "-5", "0", "1048576", "9223372036854775807"],
    "retention.ms": ["-1", "0", " 3600000", "604800000", "9223372036854775807", "-2", "1d", "1_000", ""],
    "segment.bytes": ["1048576", "2147483647", "13"],
    "segment.ms": ["1000", "9223372036854775807", "0"],
    "unclean.leader.election.enable": ["true"],
    "no.such.config": ["1"],
}
"""Values to set, some of which Kafka refuses."""


def scenario(function):
    SCENARIOS.append(function)
    return function


def listed(configs):
    return [{"name": name, "value": value} for name, value in configs.items()]


def random_batch(dice):
    def data():
        return dice.choice([None, b"", dice.randbytes(dice.randrange(200))])

    builder = DefaultRecordBatchBuilder(2, codecs.NONE, False, -1, -1, -1, 1 << 30)
    for index in range(dice.randint(1, 5)):
        headers = [(dice.choice(["a", "ü", ""]), data()) for _ in range(dice.randrange(3))]
        builder.append(index, NOW + dice.randrange(10_000), data(), data(), headers)
    return bytes(builder.build())


def compressed(data, codec):
    return altered(data, codecs.compress(codec, data[HEADER.size :]), attributes=codec)


def produce(side, step, topic, data, partition=0, least=3, **fields):
    data = [{"name": topic, "partition_data": [{"index": partition, "records": [data]}]}]
    return side.ask("Produce", step, least=least, **{"acks": -1, "timeout_ms": 30_000, "topic_data": data, **fields})


def fetch(side, step, topic, offsets, partition_max_bytes=1 << 20, **fields):
    wanted = [
        {"partition": number, "fetch_offset": offset, "partition_max_bytes": partition_max_bytes}
        for number, offset in offsets.items()
    ]
    side.ask("Fetch", step, topics=[{"topic": topic, "partitions": wanted}], **fields)


def list_offsets(side, step, topic, timestamp, partition=0, **fields):
    wanted = [{"name": topic, "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
    side.ask("ListOffsets", step, replica_id=-1, topics=wanted, **fields)


@scenario
def cluster(side):
    topic = side.create(partitions=2)
    side.ask("ApiVersions", "all", client_software_name="test", client_software_version="1", shown=offered_versions)
    for include in (False, True):
        side.ask("DescribeCluster", f"operations {include}", include_cluster_authorized_operations=include)
        side.ask(
            "Metadata", f"operations {include}", topics=[{"name": topic}, {"name": f"{topic}-none"}],
            include_cluster_authorized_operations=include, include_topic_authorized_operations=include,
        )  # fmt: skip
    side.ask("DescribeCluster", "of controllers", endpoint_type=2)
    side.ask("Metadata", "bad names", topics=[{"name": "a b"}, {"name": ".."}, {"name": "x" * 250}])
    side.ask("Metadata", "no topics", least=1, topics=[])
    known = side.client().ask("Metadata", topics=[{"name": topic}]).topics[0].topic_id
    side.ask("Metadata", "by id", least=12, topics=[{"topic_id": known, "name": None}])
    side.ask("Metadata", "by unknown id", least=12, topics=[{"topic_id": "ab" * 16, "name": None}])
    side.ask("FindCoordinator", "group", key=topic, coordinator_keys=[topic, f"{topic}-other"])
    side.ask("SaslHandshake", "without SASL", on="sasl", mechanism="PLAIN")
    side.ask("SaslAuthenticate", "without SASL", on="login", auth_bytes=b"\0a\0b")
    side.ask("DescribeAcls", "all", resource_type_filter=1, pattern_type_filter=1, operation=1, permission_type=1)
    side.ask("ListPartitionReassignments", "all")
    side.ask("ListPartitionReassignments", "named", topics=[{"name": topic, "partition_indexes": [0, 9]}])
    side.ask("DescribeLogDirs", "named", topics=[{"topic": topic, "partitions": [1, 9]}])
    side.ask("DescribeLogDirs", "none", topics=[])


def offered_versions(reply):
    return SimpleNamespace(error_code=reply.error_code, has_itself=any(each.api_key == 18 for each in reply.api_keys))


@scenario
def records(side):
    topic, dice = side.create(partitions=3), side.dice
    list_offsets(side, "largest timestamp of none", topic, -3)
    for number in range(6):
        data = random_batch(dice)
        produce(side, f"batch {number}", topic, dice.choice([data, compressed(data, codecs.LZ4)]), number % 2)
    produce(side, "any version", side.create("-old"), batch(b"a"), least=0, acks=1)
    for step, timestamp in {"latest": -1, "earliest": -2, "largest timestamp": -3, "too late": NOW + 10_000}.items():
        list_offsets(side, step, topic, timestamp)
    for number in range(3):
        list_offsets(side, f"time {number}", topic, NOW + dice.randrange(10_000))
    list_offsets(side, "no such partition", topic, -1, partition=3)
    list_offsets(side, "no such topic", f"{topic}-none", -1)
    every = {0: 0, 1: 0, 2: 0}
    fetch(side, "all", topic, every)
    fetch(side, "read committed", topic, every, isolation_level=1)
    fetch(side, "from within", topic, {0: dice.randrange(3), 1: dice.randrange(3)})
    fetch(side, "one byte", topic, every, max_bytes=1)
    fetch(side, "one byte a partition", topic, every, partition_max_bytes=1)
    fetch(side, "waiting", topic, {2: 0}, min_bytes=1, max_wait_ms=20)
    fetch(side, "out of range", topic, {0: 1000, 1: -1, 3: 0})
    fetch(side, "no such topic", f"{topic}-none", {0: 0})
    side.ask("Fetch", "unknown session", least=7, session_id=5, session_epoch=1)
    for step, offsets in {"some": {0: 2, 1: -1}, "again": {0: 1}, "out of range": {0: 1000, 1: -2, 3: 0}}.items():
        wanted = [{"partition_index": number, "offset": offset} for number, offset in offsets.items()]
        side.ask("DeleteRecords", step, topics=[{"name": topic, "partitions": wanted}], timeout_ms=30_000)
    fetch(side, "deleted", topic, {0: 0})
    fetch(side, "behind the deleted", topic, {0: 2})
    list_offsets(side, "earliest after the deletion", topic, -2)
    list_offsets(side, "time after the deletion", topic, 0)


@scenario
def full_responses(side):
    topic = side.create(partitions=20)
    for number in range(20):
        side.client().ask(
            "Produce", acks=1, timeout_ms=30_000,
            topic_data=[{"name": topic, "partition_data": [{"index": number, "records": [batch(bytes(1000))]}]}],
        )  # fmt: skip
    size = len(batch(bytes(1000)))
    for step, most in {"exactly two": 2 * size, "less than two": 2 * size - 1}.items():
        fetch(side, step, topic, dict.fromkeys(range(20), 0), max_bytes=most)


@scenario
def refused_records(side):
    limit = side.dice.choice([500, 5000, 50_000])
    topic, good = side.create(max_message_bytes=limit), batch(b"a")
    fitting = next(data for size in range(limit - 60, 0, -1) if len(data := batch(bytes(size))) == limit)
    cases = {
        "at the limit": fitting,
        "a byte more": altered(fitting, fitting[HEADER.size :] + b"\0"),
        "within the limit when compressed": compressed(batch(bytes(20 * limit)), codecs.LZ4),
        "zstd": compressed(good, codecs.ZSTD),
        "a flipped bit": good[:-1] + b"\1",
        "two batches": good + good,
        "a wrong count": altered(good, record_count=2, last_offset_delta=1),
        "a wrong last offset": altered(good, last_offset_delta=3),
        "a control batch": altered(good, attributes=0x20),
        "tomorrow": batch(b"a", times=[time.time_ns() // 10**6 + 86_400_000]),
        "microseconds": batch(b"a", times=[NOW * 1000]),
        "before 1970": altered(good, base_timestamp=-5, max_timestamp=-5),
    }
    for step, data in cases.items():
        produce(side, step, topic, data)
    produce(side, "acks 2", topic, good, acks=2)
    produce(side, "no such partition", topic, good, partition=1)
    produce(side, "no such topic", f"{topic}-none", good)
    table = side.create("-table", cleanup_policy="compact")
    produce(side, "without a key", table, batch(b"a", b"b"))
    produce(side, "with a key", table, batch(b"a", key=b"k"))
    side.ask("DeleteRecords", "compacted", topics=[{"name": table, "partitions": [{"offset": -1}]}], timeout_ms=30_000)


@scenario
def timestamps(side):
    appended, good = side.create(message_timestamp_type="LogAppendTime"), batch(b"a", b"b")
    for step, base in {"usual": NOW, "microseconds": NOW * 1000, "none": -1, "before 1970": -5}.items():
        produce(side, f"appended, {step}", appended, altered(good, base_timestamp=base, max_timestamp=base))
    fetch(side, "appended", appended, {0: 0})
    hour, now = 3_600_000, time.time_ns() // 10**6
    strict = side.create("-strict", message_timestamp_before_max_ms=hour, message_timestamp_after_max_ms=hour)
    for step, distance in {
        "too early": -2 * hour,
        "near": side.dice.randint(-hour, hour) // 2,
        "too late": 2 * hour,
    }.items():
        produce(side, f"bounded, {step}", strict, batch(b"a", times=[now + distance]))
    plain = side.create("-plain")
    produce(side, "no timestamp", plain, altered(good, base_timestamp=-1, max_timestamp=-1))
    produce(side, "a wrong maximum", plain, altered(batch(b"a", b"b", times=[2 * NOW // 3, NOW]), max_timestamp=5))
    fetch(side, "a wrong maximum", plain, {0: 2})


@scenario
def idempotence(side):
    topic = side.create()
    reply = side.ask("InitProducerId", "new")
    side.ask("InitProducerId", "again", least=3, producer_id=reply.producer_id, producer_epoch=0)
    side.ask("InitProducerId", "an empty transactional id", transactional_id="")
    first = side.dice.choice([0, 1, 1000, 2**31 - 100])
    steps = {
        "first": (0, first), "next": (0, first + 2), "repeated": (0, first), "a gap": (0, first + 6),
        "overlapping": (0, first + 3), "new epoch in the middle": (1, 4), "new epoch": (1, 0),
        "old epoch": (0, first + 4),
    }  # fmt: skip
    for step, (epoch, sequence) in steps.items():
        data = batch(b"a", b"b", producer_id=reply.producer_id, producer_epoch=epoch, base_sequence=sequence)
        produce(side, step, topic, data)
    fetch(side, "each once", topic, {0: 0})


@scenario
def topics(side):
    name = side.name

    def new(suffix, partitions=1, replicas=1, **more):
        return {"name": name + suffix, "num_partitions": partitions, "replication_factor": replicas, **more}

    def without_configs(reply):
        for each in reply.topics:
            each.configs = bool(each.configs)
        return reply

    wanted = [
        new("", side.dice.randint(1, 3)), new("-defaults", -1, -1), new("-zero", 0), new("-copies", 1, 2),
        new("-no-copy", 1, 0), new(" space"), new("-twice"), new("-twice"),
        new("-null", configs=[{"name": "retention.ms", "value": None}]),
        new("-placed", -1, -1, assignments=[{"partition_index": 0, "broker_ids": [1]}]),
        new("-misplaced", -1, -1, assignments=[{"partition_index": 0, "broker_ids": [7]}]),
        new("-gap", -1, -1, assignments=[{"partition_index": 1, "broker_ids": [1]}]),
        new("-both", assignments=[{"partition_index": 0, "broker_ids": [1]}]),
    ]  # fmt: skip
    for step, is_dry in {"dry": True, "real": False, "dry again": True, "again": False}.items():
        side.ask("CreateTopics", step, topics=wanted, validate_only=is_dry, timeout_ms=30_000, shown=without_configs)
    odd = [new("", 1, 3), new("-defaults", configs=[{"name": "retention.ms", "value": "1d"}])]
    side.ask("CreateTopics", "again, and wrong", topics=odd, timeout_ms=30_000, shown=without_configs)
    side.settle()
    more = [
        {"name": name, "count": 5, "assignments": None}, {"name": f"{name}-none", "count": 2, "assignments": None},
        {"name": f"{name}-defaults", "count": 1, "assignments": None},
        {"name": f"{name}-placed", "count": 3, "assignments": [{"broker_ids": [1]}]},
    ]  # fmt: skip
    for step, is_dry in {"dry": True, "real": False, "again": False}.items():
        side.ask("CreatePartitions", step, topics=more, validate_only=is_dry, timeout_ms=30_000)
    side.settle()
    side.ask("Metadata", "extended", topics=[{"name": name}])
    names = [name, f"{name}-none", f"{name}-placed", f"{name}-placed"]
    side.ask("DeleteTopics", "by name", topic_names=names, topics=[{"name": each} for each in names], timeout_ms=30_000)
    known = side.client().ask("Metadata", topics=[{"name": f"{name}-defaults"}]).topics[0].topic_id
    for step, topic in {
        "by id": {"topic_id": known}, "by unknown id": {"topic_id": "ab" * 16}, "by neither": {},
        "by both": {"name": name, "topic_id": known},
    }.items():  # fmt: skip
        side.ask("DeleteTopics", step, least=6, topics=[topic], timeout_ms=30_000)


@scenario
def configs(side):
    dice, topic = side.dice, side.create()
    resource = {"resource_type": 2, "resource_name": topic}

    def describe(step, keys):
        side.settle()
        side.ask("DescribeConfigs", step, least=1, resources=[{**resource, "configuration_keys": keys}], shown=own_only)

    def change(step, *changes, **fields):
        listed = [{"name": name, "config_operation": operation, "value": value} for name, operation, value in changes]
        side.ask("IncrementalAlterConfigs", step, resources=[{**resource, "configs": listed}], **fields)

    side.ask("DescribeConfigs", "defaults", resources=[{**resource, "configuration_keys": None}])
    side.ask("DescribeConfigs", "no such topic", least=1, resources=[{**resource, "resource_name": f"{topic}-none"}])
    keys = ["auto.create.topics.enable", "broker.id", "min.insync.replicas", "num.partitions"]
    broker = {"resource_type": 4, "resource_name": "1", "configuration_keys": keys}
    side.ask("DescribeConfigs", "broker", least=1, resources=[broker])
    for name, values in VALUES.items():
        change(f"{name}={(value := dice.choice(values))}", (name, SET, value))
    describe("as set", None)
    change("dry", ("retention.ms", SET, "5"), validate_only=True)
    change("twice", ("retention.ms", SET, "5"), ("retention.ms", SET, "6"))
    change("null", ("retention.ms", SET, None))
    change("append to a number", ("retention.ms", APPEND, "5"))
    change("one policy", ("cleanup.policy", SET, "delete"))
    change("append", ("cleanup.policy", APPEND, "compact,delete"))
    change("subtract", ("cleanup.policy", SUBTRACT, "delete"))
    change("delete", *((name, DELETE, None) for name in (*dice.sample(sorted(VALUES)[:-5], 5), "a.future.config")))
    describe("changed", None)
    for step, given in {
        "all": {"retention.ms": "604800000"},
        "unknown": {"a": "1"},
        "null": {"flush.ms": None},
    }.items():
        side.ask("AlterConfigs", step, resources=[{**resource, "configs": listed(given)}])
    side.ask("AlterConfigs", "no such topic", resources=[{**resource, "resource_name": f"{topic}-none"}])
    describe("replaced", None)
    defaults = {name: config.default for name, config in CONFIGS.items() if not config.setting}
    given = dict(dice.sample([item for item in defaults.items() if not item[0].startswith("message.")], 5))
    wanted = {"name": f"{topic}-new", "num_partitions": 1, "replication_factor": 1}
    wanted["configs"] = listed(given | {"max.message.bytes": "10485760", "retention.bytes": "1048576"})
    for step, is_dry in {"dry": True, "real": False}.items():
        side.ask("CreateTopics", f"configs, {step}", topics=[wanted], validate_only=is_dry, shown=own_only)


def own_only(reply):
    for each in getattr(reply, "results", None) or reply.topics:
        each.configs = [config for config in each.configs or () if config.config_source == 1]
    return reply


def commit(side, step, offsets, least=2, topic=None, metadata="", **fields):
    partitions = [
        {"partition_index": number, "committed_offset": offset, "committed_metadata": metadata}
        for number, offset in offsets.items()
    ]
    topics = [{"name": topic or side.name, "partitions": partitions}]
    side.ask("OffsetCommit", step, least=least, **{"group_id": side.name, "topics": topics, **fields})


def committed(side, step, partitions, least=0):
    wanted = {"group_id": side.name, "topics": partitions and [{"name": side.name, "partition_indexes": partitions}]}
    side.ask("OffsetFetch", step, least=least, groups=[wanted], **wanted)


def look_at_group(side, step):
    def only_ours(reply):
        reply.groups = [each for each in reply.groups if each.group_id == side.name]
        return reply

    is_wanted = side.dice.random() < 0.5
    side.ask("DescribeGroups", step, groups=[side.name], include_authorized_operations=is_wanted)
    side.ask("ConsumerGroupDescribe", step, group_ids=[side.name], include_authorized_operations=is_wanted)
    side.ask("ListGroups", step, shown=only_ours)


def delete_offset(side, step):
    side.ask(
        "OffsetDelete",
        step,
        group_id=side.name,
        topics=[{"name": side.name, "partitions": [{}, {"partition_index": 9}]}],
    )


@scenario
def offsets(side):
    side.create(partitions=3)
    look_at_group(side, "unknown")
    committed(side, "of an unknown group", [0])
    delete_offset(side, "of an unknown group")
    # The gateway takes no further commit for the group from this connection, until it joins.
    commit(side, "to an unknown group as a member", {0: 1}, on="out", member_id="m", generation_id_or_member_epoch=3)
    commit(side, "some", {0: side.dice.randrange(1000), 1: 0, 9: 1}, metadata=side.dice.choice(["", "ü", None]))
    commit(side, "any version", {0: 1}, least=0, group_id=f"{side.name}-other")
    commit(side, "no such topic", {0: 1}, topic=f"{side.name}-none")
    commit(side, "long metadata", {2: 1}, metadata="m" * 4097)
    committed(side, "named", [0, 1, 2, 9])
    committed(side, "all", None, least=2)
    look_at_group(side, "only offsets")
    delete_offset(side, "one")
    committed(side, "what is left", None, least=2)
    side.ask("DeleteGroups", "both", groups_names=[side.name, f"{side.name}-none"])
    committed(side, "of a deleted group", [1])


class Transaction:
    """The steps of a producer that adds partitions and groups itself, as it may in every version."""

    def __init__(self, side):
        self.side, self.sequence = side, 0
        self.me = {"transactional_id": side.name}
        self.init("first")

    def init(self, step, **fields):
        reply = self.side.ask(
            "InitProducerId", step, **{"transactional_id": self.side.name, "transaction_timeout_ms": 60_000, **fields}
        )
        self._go_on(reply)

    def _go_on(self, reply):
        if not reply.error_code and reply.producer_id >= 0:
            self.me, self.sequence = (
                self.me | {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch},
                0,
            )

    def add(self, step, *partitions, **me):
        fields = self.me | me | {"topics": [{"name": self.side.name, "partitions": partitions}]}
        self.side.ask("AddPartitionsToTxn", step, **{f"v3and_below_{name}": fields[name] for name in fields})

    def produce(self, step, **me):
        producer = {name: (self.me | me)[name] for name in ("producer_id", "producer_epoch")}
        now = [time.time_ns() // 10**6]  # or Kafka would begin a new segment at the marker
        data = batch(step.encode(), times=now, attributes=TRANSACTIONAL, base_sequence=self.sequence, **producer)
        reply = produce(self.side, step, self.side.name, data, transactional_id=self.side.name)
        self.sequence += not reply.responses[0].partition_responses[0].error_code

    def commit_offset(self, step, offset, **fields):
        topics = [{"name": self.side.name, "partitions": [{"committed_offset": offset, "committed_metadata": ""}]}]
        self.side.ask("TxnOffsetCommit", step, **self.me | {"group_id": self.side.name, "topics": topics} | fields)

    def end(self, step, commit, **me):
        self._go_on(self.side.ask("EndTxn", step, committed=commit, **self.me | me))
        self.wait()

    def wait(self):
        def state():
            reply = self.side.client().ask("DescribeTransactions", transactional_ids=[self.side.name])
            return reply.transaction_states[0].transaction_state

        wait_for(lambda: not state().startswith("Prepare"), PATIENCE)

    def look(self, step):
        side, name = self.side, self.side.name

        def without_times(reply):
            for each in getattr(reply, "transaction_states", ()):
                each.transaction_start_time_ms = each.transaction_start_time_ms > 0
            for each in reply.topics[0].partitions[0].active_producers if hasattr(reply, "topics") else ():
                each.last_timestamp = each.last_timestamp > 0
            return reply

        def only_values(reply):
            (found,) = reply.responses[0].partitions
            found.values, found.records = values_in(found), b""
            return reply

        side.ask("ListTransactions", step, producer_id_filters=[self.me["producer_id"]])
        side.ask("DescribeTransactions", step, transactional_ids=[name, f"{name}-none"], shown=without_times)
        side.ask("DescribeProducers", step, topics=[{"name": name, "partition_indexes": [0, 9]}], shown=without_times)
        for level in (0, 1):
            fetch(side, f"{step}, isolation {level}", name, {0: 0}, isolation_level=level, shown=only_values)
            list_offsets(side, f"{step}, isolation {level}", name, -1, isolation_level=level)
        wanted = {"group_id": name, "topics": [{"name": name, "partition_indexes": [0]}]}
        side.ask("OffsetFetch", step, require_stable=True, groups=[wanted], **wanted)


@scenario
def transactions(side):
    name = side.create(partitions=2)
    side.ask("FindCoordinator", "transaction", least=1, key_type=1, key=name, coordinator_keys=[name])
    side.ask("ListTransactions", "no such state", state_filters=["Dead", "Asleep"])
    writer = Transaction(side)
    for timeout in (0, 2**31 - 1):
        writer.init(f"timeout {timeout}", transaction_timeout_ms=timeout)
    writer.end("nothing open", True)
    writer.add("no such partition", 0, 9)
    writer.add("one", 0)
    writer.produce("committed")
    side.ask("AddOffsetsToTxn", "open", group_id=name, **writer.me)
    writer.commit_offset("no member", 1)
    writer.commit_offset("a stranger", 2, least=3, member_id="m", generation_id=1)
    writer.look("open")
    before = dict(writer.me)
    writer.end("commit", True)
    for step, commit in {"commit again": True, "the other outcome": False}.items():
        side.ask("EndTxn", step, committed=commit, **before)
    writer.look("committed")
    fetch(side, "a marker", name, {0: 1})
    writer.add("again", 0)
    writer.produce("aborted")
    writer.end("abort", False)
    writer.look("aborted")
    old = dict(writer.me)
    writer.init("a successor")
    writer.init("fenced", least=3, **old)
    writer.add("successor", 0)
    writer.produce("successor")
    writer.add("fenced", 1, **old)
    writer.produce("fenced", **old)
    side.ask("AddOffsetsToTxn", "fenced", group_id=name, **old)
    writer.end("fenced", True, **old)
    writer.end("no such id", True, transactional_id=f"{name}-none")
    writer.end("another producer id", True, producer_id=2**40)
    marker = {**writer.me, "coordinator_epoch": 2**30, "topics": [{"name": name, "partition_indexes": [0]}]}
    side.ask("WriteTxnMarkers", "abort", markers=[marker])


def send_join(side, step, on, least=0, **fields):
    usual = {
        "group_id": side.name, "session_timeout_ms": 60_000, "rebalance_timeout_ms": 60_000,
        "protocol_type": "consumer",
        "protocols": [{"name": "range", "metadata": encode_subscription([side.name])}],
    }  # fmt: skip
    side.send("JoinGroup", step, on=on, least=least, **usual | fields)


def send_first_join(side, step, on):
    """From version 4 on, a member first asks for its id."""
    member_id = ""
    if side.version("JoinGroup") >= 4:
        send_join(side, f"{step} asks for an id", on)
        member_id = side.receive(on).member_id
    send_join(side, step, on, member_id=member_id)


def identity(side, reply):
    return {"group_id": side.name, "member_id": reply.member_id, "generation_id": reply.generation_id}


def sync(side, step, me, shares=(), **fields):
    given = [
        {"member_id": each["member_id"], "assignment": encode_assignment({side.name: [at]})}
        for at, each in enumerate(shares)
    ]
    side.ask(
        "SyncGroup", step, assignments=given, **{"protocol_type": "consumer", "protocol_name": "range", **me, **fields}
    )


def as_committer(me):
    return {"member_id": me["member_id"], "generation_id_or_member_epoch": me["generation_id"]}


def leave(side, step, member_id="", instance_id=None, least=0):
    members = [{"member_id": member_id, "group_instance_id": instance_id}]
    side.ask("LeaveGroup", step, least=least, group_id=side.name, member_id=member_id, members=members)


@scenario
def classic_group(side):
    side.create(partitions=2)
    stranger = {"group_id": side.name, "member_id": "nobody", "generation_id": 1}
    side.ask("Heartbeat", "unknown group", **stranger)
    sync(side, "unknown group", stranger)
    leave(side, "unknown group", "nobody")
    send_first_join(side, "first", "a")
    first = identity(side, side.receive("a"))
    look_at_group(side, "completing")
    commit(side, "completing", {0: 1}, **as_committer(first))
    side.ask("Heartbeat", "completing", **first)
    sync(side, "another protocol", first, least=5, protocol_name="other")
    sync(side, "alone", first, [first])
    look_at_group(side, "stable")
    for step, fields in {
        "no name": {"group_id": ""}, "short session": {"session_timeout_ms": 10},
        "unknown id": {"member_id": "nobody"},
        "other type": {"protocol_type": "connect"}, "other assignor": {"protocols": [{"name": "other"}]},
        "no assignor": {"protocols": []},
    }.items():  # fmt: skip
        send_join(side, step, "b", **fields)
        side.receive("b")
    for step, me in {"member": first, "stranger": stranger, "other generation": first | {"generation_id": 7}}.items():
        side.ask("Heartbeat", step, **me)
        sync(side, step, me)
        commit(side, step, {0: 2}, **as_committer(me))
    commit(side, "from outside", {0: 3})
    delete_offset(side, "subscribed")
    side.ask("DeleteGroups", "in use", groups_names=[side.name])
    send_first_join(side, "second", "b")
    wait_for(lambda: len(side.client().group(side.name).members) == 2, PATIENCE)
    side.ask("Heartbeat", "preparing", **first)
    sync(side, "preparing", first)
    commit(side, "preparing", {0: 4}, **as_committer(first))
    send_join(side, "first again", "a", member_id=first["member_id"])
    second, first = identity(side, side.receive("b")), identity(side, side.receive("a"))
    sync(side, "leader", first, [first, second])
    sync(side, "follower", second)
    send_join(side, "follower again", "b", member_id=second["member_id"])
    side.receive("b")
    look_at_group(side, "two members")
    leave(side, "stranger", "nobody")
    leave(side, "second", second["member_id"])
    look_at_group(side, "preparing")
    leave(side, "first", first["member_id"])
    look_at_group(side, "empty")
    leave(side, "empty group", "nobody")
    committed(side, "after the members", [0])
    send_first_join(side, "later", "a")
    side.receive("a")


@scenario
def static_members(side):
    side.create(partitions=2)

    def join(step, instance):
        send_join(side, step, "a", least=5, group_instance_id=instance, rebalance_timeout_ms=700)
        return identity(side, side.receive("a")) | {"group_instance_id": instance}

    old = join("static", "one")
    sync(side, "static", old, [old])
    new = join("static after a restart", "one")
    sync(side, "static after a restart", new)
    side.ask("Heartbeat", "replaced", least=3, **old)
    commit(side, "replaced", {0: 1}, least=7, group_instance_id="one", **as_committer(old))
    leave(side, "replaced", old["member_id"], "one", least=3)
    other = join("while a static member is away", "two")
    leave(side, "unknown instance", "", "three", least=3)
    leave(side, "by instance", "", "one", least=3)
    side.ask("Heartbeat", "after the removal", **other)


@scenario
def consumer_group(side):
    topic = side.create(partitions=2)
    topic_id = side.client().ask("Metadata", topics=[{"name": topic}]).topics[0].topic_id

    def beat(step, member, epoch, owned=None, **fields):
        held = None if owned is None else [{"topic_id": topic_id, "partitions": owned}] * bool(owned)
        fields = {"group_id": topic, "member_id": member, "member_epoch": epoch, "topic_partitions": held, **fields}
        return side.ask("ConsumerGroupHeartbeat", step, **fields)

    def join(step, member, **fields):
        usual = {"rebalance_timeout_ms": 60_000, "subscribed_topic_names": [topic], "server_assignor": "range"}
        return beat(step, member, 0, [], **usual | fields)

    beat("unknown group", "nobody", 3)
    epoch = join("first", "a", instance_id="one", rack_id="hall").member_epoch
    beat("confirms", "a", epoch, [0, 1])
    look_at_group(side, "consumer, stable")
    beat("stranger", "nobody", epoch)
    join("unknown assignor", "b", server_assignor="other")
    join("bad expression", "b", least=1, subscribed_topic_regex="(")
    join("no subscription", "b", subscribed_topic_names=None)
    join("instance in use", "b", instance_id="one")
    for step, member, at in (("member", "a", epoch), ("stranger", "b", epoch), ("later epoch", "a", epoch + 5)):
        commit(side, f"consumer, {step}", {0: 1}, least=9, member_id=member, generation_id_or_member_epoch=at)
    commit(side, "consumer, from outside", {0: 1})
    delete_offset(side, "consumer, subscribed")
    side.ask(
        "OffsetDelete",
        "consumer, another topic",
        group_id=topic,
        topics=[{"name": side.create("-other"), "partitions": [{}]}],
    )
    side.ask("DeleteGroups", "consumer, in use", groups_names=[topic])
    beat("restarts", "a", -2, instance_id="one")
    look_at_group(side, "consumer, away")
    epoch = join("is back", "c", instance_id="one", rack_id="hall").member_epoch
    leave(side, "consumer, unknown instance", "", "two", least=3)
    leave(side, "consumer, wrong id", "a", "one", least=3)
    leave(side, "consumer, by instance", "", "one", least=3)
    beat("removed", "c", epoch)
    join("dynamic", "d")
    leave(side, "consumer, by id", "d")
    epoch = join("last", "e").member_epoch
    beat("later epoch", "e", epoch + 5)
    beat("leaves", "e", -1)
    look_at_group(side, "consumer, empty")


@scenario
def share_group(side):
    topic, member = side.create(), "A" * 21 + "Q"  # a UUID, as the clients write it

    def configure(step, configs):
        resource = {"resource_type": GROUP, "resource_name": topic, "configs": listed(configs)}
        side.ask("IncrementalAlterConfigs", f"group, {step}", resources=[resource])

    def beat(step, epoch, **fields):
        fields = {"group_id": topic, "member_id": member, "member_epoch": epoch, **fields}
        return side.ask("ShareGroupHeartbeat", step, **fields)

    configure("unknown", {"no.such.config": "1"})
    configure("no number", {"share.record.lock.duration.ms": "1m"})
    configure("no start", {"share.auto.offset.reset": "middle"})
    configure("uncommitted", {"share.isolation.level": "read_uncommitted"})
    configs = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "45000"}
    configure("set", configs | {"share.delivery.count.limit": "3"})
    side.settle()
    keys = [*configs, "share.delivery.count.limit"]
    side.ask(
        "DescribeConfigs", "group", least=1,
        resources=[{"resource_type": GROUP, "resource_name": topic, "configuration_keys": keys}],
    )  # fmt: skip
    beat("without topics", 0)
    beat("without a name", 0, member_id="", subscribed_topic_names=[topic])
    beats = [SimpleNamespace(member_epoch=0)]

    def assigned():  # Kafka takes several heartbeats
        fields = {"group_id": topic, "member_id": member, "subscribed_topic_names": [topic]}
        beats.append(side.client().ask("ShareGroupHeartbeat", member_epoch=beats[-1].member_epoch, **fields))
        return beats[-1].assignment and beats[-1].assignment.topic_partitions

    (assignment,) = wait_for(assigned, PATIENCE)
    assert assignment.partitions == [0]
    beat("goes on", beats[-1].member_epoch)
    beat("stranger", 1, member_id="nobody")
    side.client().produce(topic, batch(b"a", b"b", b"c", b"d", key=b"k"))
    share_sessions(side, {"group_id": topic, "member_id": member}, assignment.topic_id)
    beat("leaves", -1)


def share_sessions(side, me, topic_id):
    def acquired(reply):
        """Kafka sends whole batches, of which only the acquired records count."""
        for partition in (each for topic in reply.responses for each in topic.partitions):
            ranges = getattr(partition, "acquired_records", ())
            if any(each.delivery_count > 1 for each in ranges):
                del partition.records
        return reply

    def ask(api, step, epoch, *acks, partition=0, topic_id=topic_id, **fields):
        batches = [dict(zip(("first_offset", "last_offset", "acknowledge_types"), each, strict=True)) for each in acks]
        topics = [
            {"topic_id": topic_id, "partitions": [{"partition_index": partition, "acknowledgement_batches": batches}]}
        ]
        usual = {"max_wait_ms": 100, "min_bytes": 1, "max_records": 10, "batch_size": 10}
        return side.ask(
            api, step, shown=acquired, share_session_epoch=epoch, **me | usual | {"topics": topics} | fields
        )

    ask("ShareFetch", "no session", 3)
    ask("ShareAcknowledge", "no session", 3)
    ask("ShareAcknowledge", "opens", 0)
    ask("ShareFetch", "opens and acknowledges", 0, (0, 0, [ACCEPT]))
    ask("ShareFetch", "opens", 0, max_wait_ms=30_000)
    ask("ShareFetch", "wrong epoch", 7)
    ask("ShareAcknowledge", "wrong epoch", 7)
    ask("ShareAcknowledge", "backwards", 1, (1, 0, [ACCEPT]))
    ask("ShareAcknowledge", "overlapping", 2, (0, 2, [ACCEPT]), (1, 3, [ACCEPT]))
    ask("ShareAcknowledge", "too few types", 3, (0, 2, [ACCEPT, ACCEPT]))
    ask("ShareAcknowledge", "unknown type", 4, (0, 0, [9]))
    ask("ShareAcknowledge", "renews without saying so", 5, (0, 0, [RENEW]))
    ask("ShareAcknowledge", "renews", 6, (0, 3, [RENEW]), least=2, is_renew_ack=True)
    nothing = {"max_wait_ms": 0, "min_bytes": 0, "max_bytes": 0, "max_records": 0}
    ask("ShareFetch", "renews", 7, (0, 3, [RENEW]), least=2, is_renew_ack=True, **nothing)
    ask("ShareAcknowledge", "each type", 8, (0, 2, [ACCEPT, RELEASE, REJECT]))
    ask("ShareAcknowledge", "not acquired", 9, (1, 1, [ACCEPT]))
    ask("ShareFetch", "again", 10, (3, 3, [ACCEPT]), max_wait_ms=30_000)
    ask("ShareFetch", "not acquired", 11, (2, 3, [ACCEPT]))
    ask("ShareAcknowledge", "no such partition", 12, (0, 0, [ACCEPT]), partition=5)
    ask("ShareAcknowledge", "no such topic", 13, (0, 0, [ACCEPT]), topic_id="ab" * 16)
    ask("ShareAcknowledge", "closes", -1, topics=[])
    ask("ShareFetch", "closed", 14)

    def is_given_back():  # Kafka does that after it has answered, and wakes no fetch for it
        side.answers.pop(("ShareFetch", "after a close", side.version("ShareFetch")), None)
        return ask("ShareFetch", "after a close", 0).responses[0].partitions[0].acquired_records

    wait_for(is_given_back, PATIENCE)
    ask("ShareFetch", "closes", -1, (1, 1, [ACCEPT]))
