"""A client that sends Kafka's requests as a test spells them, and the settings of real clients."""

from __future__ import annotations

import contextlib
import re
import socket
import struct
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import confluent_kafka
import yaml
from crc32c import crc32c
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords
from support.patience import PATIENCE

from zbroker import Consumer
from zbroker.base.units import parse_address
from zbroker.gateways.kafka import records, wire
from zbroker.gateways.kafka.apis.configs import FROM_GROUP, FROM_TOPIC, TOPIC
from zbroker.gateways.kafka.apis.table import APIS
from zbroker.gateways.kafka.consumer_protocol import encode_subscription
from zbroker.gateways.kafka.errors import Code
from zbroker.testing.nodes import NodeProcess, wait_for

KEYS = {api.name: key for key, api in APIS.items()}
NOW = 1_700_000_000_000


def credentials(key: str | Path) -> tuple[str, str]:
    fields = yaml.safe_load(Path(key).read_text())
    return fields["user"], fields["secret"]


def rdkafka(bootstrap: str, key: str | Path = "", **more: Any) -> dict[str, Any]:
    """librdkafka's settings; underscores in `more` stand for dots."""
    if key:
        user, secret = credentials(key)
        login = {"sasl_mechanism": "PLAIN", "sasl_username": user, "sasl_password": secret}
        more = {"security_protocol": "SASL_PLAINTEXT", **login, **more}
    return {"bootstrap.servers": bootstrap, **{name.replace("_", "."): value for name, value in more.items()}}


def pythonic(bootstrap: str, key: str = "") -> dict[str, Any]:
    """The settings of kafka-python and aiokafka."""
    settings: dict[str, Any] = {"bootstrap_servers": bootstrap.split(",")}
    if key:
        settings |= {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "PLAIN"}
        settings["sasl_plain_username"], settings["sasl_plain_password"] = credentials(key)
    return settings


@contextlib.contextmanager
def member(bootstrap: str, key: str | Path, group: str, *topics: str, **more: Any) -> Iterator[Any]:
    """A consumer of librdkafka that has subscribed, and commits only when it is told to."""
    settings = rdkafka(bootstrap, key, group_id=group, auto_offset_reset="earliest", enable_auto_commit=False, **more)
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(list(topics))
        yield consumer


@contextlib.contextmanager
def share_consumer(bootstrap: str, key: str | Path, group: str, *topics: str, **more: Any) -> Iterator[Any]:
    """A share consumer of librdkafka that has subscribed, and acknowledges only what it is told to."""
    settings = rdkafka(bootstrap, key, group_id=group, share_acknowledgement_mode="explicit", **more)
    with contextlib.closing(confluent_kafka.ShareConsumer(settings)) as consumer:
        consumer.subscribe(list(topics))
        yield consumer


def take(consumer: Any, count: int) -> list[Any]:
    """The next records of a consumer of librdkafka."""
    found: list[Any] = []

    def has_all() -> bool:
        found.extend(each for each in consumer.consume(count - len(found), 0.05) if not each.error())
        return len(found) == count

    wait_for(has_all, PATIENCE, f"{count} records")
    return found


def stored(servers: str, topic: str, count: int, **options: Any) -> list[Any]:
    """At least so many records from a topic's start, by zbroker's own consumer."""
    found: list[Any] = []
    with Consumer(servers, topic, start="earliest", **options) as consumer:
        wait_for(lambda: found.extend(consumer.poll(0.1, 100_000)) or len(found) >= count, PATIENCE, f"{count} records")
    return found


def gateway_pid(node: NodeProcess) -> int:
    """The process of the gateway that was last ready."""
    return int(wait_for(lambda: re.findall(r"\(process (\d+)\) is ready", node.said()), PATIENCE)[-1])


def batch(*values: bytes, key: bytes | None = None, times: Sequence[int] = (), **header: int) -> bytes:
    """A batch as kafka-python makes it, with other values for some fields of its header."""
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for index, value in enumerate(values):
        builder.append(index, times[index] if times else NOW, key, value, [])
    return altered(bytes(builder.build()), **header)


def altered(data: bytes, payload: bytes | None = None, **fields: int) -> bytes:
    """A batch with another payload or other fields, and the right length and CRC."""
    payload = data[records.HEADER.size :] if payload is None else payload
    header = records.KafkaHeader._make(records.HEADER.unpack_from(data))._replace(length=49 + len(payload), **fields)
    data = records.HEADER.pack(*header) + payload
    return data[:17] + crc32c(data[21:]).to_bytes(4) + data[21:]


def batches_in(data: Any) -> list[Any]:
    found = list(iter(MemoryRecords(bytes(data)).next_batch, None))
    assert all(each.validate_crc() for each in found)
    return found


def values_in(partition: Any) -> list[bytes]:
    return [record.value for each in batches_in(partition.records) if not each.is_control_batch for record in each]


def create(client: RawClient, name: str, configs: dict[str, object], partitions: int = 1) -> None:
    listed = [{"name": config, "value": str(value)} for config, value in configs.items()]
    wanted = {"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": listed}
    (found,) = client.ask("CreateTopics", topics=[wanted]).topics
    assert found.error_code == 0, found.error_message


def set_configs(client: RawClient, name: str, configs: dict[str, str | None], kind: int = TOPIC, **fields: Any) -> int:
    """None deletes a config. Returns the error code."""
    listed = [{"name": each, "value": text, "config_operation": text is None} for each, text in configs.items()]
    resource = {"resource_type": kind, "resource_name": name, "configs": listed}
    return client.ask("IncrementalAlterConfigs", resources=[resource], **fields).responses[0].error_code


def own_configs(client: RawClient, name: str, kind: int = TOPIC) -> dict[str, str]:
    (found,) = client.ask("DescribeConfigs", resources=[{"resource_type": kind, "resource_name": name}]).results
    return {each.name: each.value for each in found.configs if each.config_source in (FROM_TOPIC, FROM_GROUP)}


def frame(key: int, version: int, body: bytes, correlation_id: int = 0) -> bytes:
    return struct.pack(">ihhih4s", 14 + len(body), key, version, correlation_id, 4, b"test") + body


class RawClient:
    """One connection. With a key file, it logs in."""

    def __init__(self, address: str, key: str | Path = "") -> None:
        self.socket = socket.create_connection(tuple(parse_address(address)), PATIENCE)
        self._stream = self.socket.makefile("rb")
        self._expected: deque[tuple[str, int, int]] = deque()
        self._sent = 0
        if key:
            assert self.log_in(*credentials(key)).error_code == 0

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._stream.close()
        self.socket.close()

    def log_in(self, user: str, secret: str) -> Any:
        assert self.ask("SaslHandshake", mechanism="PLAIN").error_code == 0
        return self.ask("SaslAuthenticate", auth_bytes=f"\0{user}\0{secret}".encode())

    def send(self, api: str, version: int | None = None, /, **fields: Any) -> None:
        version = APIS[KEYS[api]].max_version if version is None else version
        self._sent += 1
        body = b"\0" * wire.is_flexible(f"{api}Request", version) + wire.encode(f"{api}Request", version, fields)
        self.socket.sendall(frame(KEYS[api], version, body, self._sent))
        if fields.get("acks") != 0:
            self._expected.append((api, version, self._sent))

    def read_frame(self) -> bytes:
        """The next response; nothing if the gateway has closed the connection."""
        try:
            return self._stream.read(int.from_bytes(self._stream.read(4)))
        except ConnectionError:
            return b""

    def receive(self) -> Any:
        """The response to the oldest request. Raises `EOFError`."""
        api, version, correlation_id = self._expected.popleft()
        if not (data := self.read_frame()):
            raise EOFError
        assert int.from_bytes(data[:4]) == correlation_id
        start = 4 + (wire.is_flexible(f"{api}Response", version) and api != "ApiVersions")
        return wire.codec(f"{api}Response", version).read(wire.Reader(data, start))

    def ask(self, api: str, version: int | None = None, /, **fields: Any) -> Any:
        self.send(api, version, **fields)
        return self.receive()

    def send_produce(self, topic: str, *batches: bytes, acks: int = -1, version: int | None = None) -> None:
        """One batch for each partition from 0 on."""
        data = [{"index": index, "records": [each]} for index, each in enumerate(batches)]
        self.send(
            "Produce", version, acks=acks, timeout_ms=30_000, topic_data=[{"name": topic, "partition_data": data}]
        )

    def produced(self) -> Any:
        return self.receive().responses[0].partition_responses[0]

    def produce(self, topic: str, data: bytes, **options: int) -> Any:
        self.send_produce(topic, data, **options)
        return self.produced()

    def send_fetch(self, topic: str, *offsets: int, **fields: Any) -> None:
        """One offset for each partition from 0 on."""
        wanted = [
            {"partition": at, "fetch_offset": each, "partition_max_bytes": 1 << 20} for at, each in enumerate(offsets)
        ]
        self.send("Fetch", **{"min_bytes": 1, "topics": [{"topic": topic, "partitions": wanted}], **fields})

    def fetched(self) -> Any:
        return self.receive().responses[0].partitions[0]

    def fetch(self, topic: str, offset: int = 0, **fields: Any) -> Any:
        self.send_fetch(topic, offset, **fields)
        return self.fetched()

    def offset_at(self, topic: str, time: int, **fields: Any) -> Any:
        return (
            self.ask("ListOffsets", topics=[{"name": topic, "partitions": [{"timestamp": time}]}], **fields)
            .topics[0]
            .partitions[0]
        )

    def new_producer(self) -> dict[str, int]:
        reply = self.ask("InitProducerId")
        return {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}

    def send_join(self, group: str, member_id: str = "", protocol_type: str = "consumer", **fields: Any) -> None:
        """Subscribes to the topic that has the group's name."""
        self.send(
            "JoinGroup", group_id=group, member_id=member_id, session_timeout_ms=300_000, rebalance_timeout_ms=300_000,
            protocol_type=protocol_type, protocols=[{"name": "range", "metadata": encode_subscription([group])}],
            **fields,
        )  # fmt: skip

    def new_member_id(self, group: str) -> str:
        self.send_join(group)
        reply = self.receive()
        assert reply.error_code == Code.MEMBER_ID_REQUIRED
        return reply.member_id

    def joined(self, group: str) -> dict[str, Any]:
        """The fields by which a member names itself, from the response to its JoinGroup."""
        reply = self.receive()
        assert reply.error_code == 0
        return {"group_id": group, "member_id": reply.member_id, "generation_id": reply.generation_id}

    def join_alone(self, group: str, protocol_type: str = "consumer") -> dict[str, Any]:
        self.send_join(group, self.new_member_id(group), protocol_type)
        me = self.joined(group)
        assert self.ask("SyncGroup", **me).error_code == 0
        return me

    def commit(self, topic: str, offset: int, generation_id: int = -1, **fields: Any) -> int:
        topics = [{"name": topic, "partitions": [{"committed_offset": offset}]}]
        reply = self.ask("OffsetCommit", generation_id_or_member_epoch=generation_id, topics=topics, **fields)
        return reply.topics[0].partitions[0].error_code

    def committed(self, group: str) -> list[int]:
        reply = self.ask("OffsetFetch", 7, group_id=group, topics=None)
        return [each.committed_offset for topic in reply.topics for each in topic.partitions]

    def group(self, name: str) -> Any:
        return self.ask("DescribeGroups", groups=[name]).groups[0]


class RawTransaction:
    """A transactional producer on partition 0 of a topic, in version 1 or 2 of Kafka's transaction protocol."""

    def __init__(self, client: RawClient, name: str, topic: str, protocol: int = 2, timeout_ms: int = 300_000) -> None:
        self.client, self.name, self._topic, self._is_old, self._sequence = client, name, topic, protocol == 1, 0
        reply = client.ask("InitProducerId", transactional_id=name, transaction_timeout_ms=timeout_ms)
        assert reply.error_code == 0
        self.producer = {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}

    def ask(self, api: str, version: int | None = None, /, **fields: Any) -> Any:
        return self.client.ask(api, version, **{"transactional_id": self.name, **self.producer, **fields})

    def add(self, partitions: dict[str, list[int]]) -> list[int]:
        """The error code of each partition."""
        topics = [{"name": name, "partitions": numbers} for name, numbers in partitions.items()]
        fields = {"transactional_id": self.name, "topics": topics, **self.producer}
        reply = self.client.ask("AddPartitionsToTxn", **{f"v3and_below_{name}": fields[name] for name in fields})
        return [
            each.partition_error_code for at in reply.results_by_topic_v3and_below for each in at.results_by_partition
        ]

    def produce(self, *values: bytes, adds: bool = True) -> int:
        """Returns the error code, as the methods below do."""
        if self._is_old and adds and (code := self.add({self._topic: [0]})[0]):
            return code
        data = batch(*values, attributes=records.TRANSACTIONAL, base_sequence=self._sequence, **self.producer)
        topics = [{"name": self._topic, "partition_data": [{"records": [data]}]}]
        reply = self.ask("Produce", 11 if self._is_old else 12, acks=-1, timeout_ms=30_000, topic_data=topics)
        code = reply.responses[0].partition_responses[0].error_code
        self._sequence += 0 if code else len(values)
        return code

    def commit_offset(self, group_id: str, offset: int, **member: Any) -> int:
        if self._is_old and (code := self.ask("AddOffsetsToTxn", group_id=group_id).error_code):
            return code
        topics = [{"name": self._topic, "partitions": [{"committed_offset": offset}]}]
        reply = self.ask("TxnOffsetCommit", 4 if self._is_old else 5, group_id=group_id, topics=topics, **member)
        return reply.topics[0].partitions[0].error_code

    def end(self, *, commit: bool) -> int:
        reply = self.ask("EndTxn", 4 if self._is_old else 5, committed=commit)
        if not (reply.error_code or self._is_old):
            self.producer = {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}
            self._sequence = 0
        return reply.error_code


class RawShare:
    """A share session on one partition."""

    def __init__(self, client: RawClient, group: str, topic: str, partition: int = 0) -> None:
        self.client, self.epoch, self._partition = client, 0, partition
        self._me = {"group_id": group, "member_id": "m"}
        self._topic_id = client.ask("Metadata", topics=[{"name": topic}]).topics[0].topic_id

    def send(self, api: str, acks: dict[int, int] | None = None, **fields: Any) -> None:
        """`acks` has the type for each offset."""
        batches = [{"first_offset": at, "last_offset": at, "acknowledge_types": [acks[at]]} for at in acks or ()]
        partition = {"partition_index": self._partition, "acknowledgement_batches": batches}
        usual = {"share_session_epoch": self.epoch, "topics": [{"topic_id": self._topic_id, "partitions": [partition]}]}
        self.epoch += 1
        self.client.send(api, **self._me | usual | fields)

    def acknowledge(self, acks: dict[int, int], **fields: Any) -> int:
        """Returns the error code."""
        self.send("ShareAcknowledge", acks, **fields)
        reply = self.client.receive()
        return reply.error_code or reply.responses[0].partitions[0].error_code

    def fetch(self, max_records: int = 500, **fields: Any) -> Any:
        self.send("ShareFetch", max_records=max_records, **fields)
        return self.client.receive()

    def take(self, count: int) -> dict[int, int]:
        """The delivery counts of the next records, by offset."""
        found: dict[int, int] = {}

        def has_all() -> bool:
            for topic in self.fetch(count - len(found), max_wait_ms=500).responses:
                for run in topic.partitions[0].acquired_records:
                    found.update(dict.fromkeys(range(run.first_offset, run.last_offset + 1), run.delivery_count))
            return len(found) == count

        wait_for(has_all, PATIENCE, f"{count} records")
        return found
