"""Answers Kafka's Produce: converts each batch to zbroker's format, and passes it to its partition's leader.

The gateway stores nothing, and acknowledges a batch only when the leader has. A Kafka client has its own producer id
and sequences, and repeats its requests itself. So a batch is sent once, without a `PartitionWriter`, and an error
becomes the code on which the client does the right thing; see `sequences`.

The exception is `acks=0`, where the client never learns of an error. If a node is only busy, the gateway repeats such a
batch itself, and holds the connection's later batches back to keep their order. It gives up after `TIMEOUT_MAX_MS`,
unless only the user's rate holds the batch up. Then, and after any other failure, it closes the connection, as Kafka
does.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, TypeVar

from zbroker.base.units import parse_size
from zbroker.errors import (
    InvalidRecord,
    InvalidTimestamp,
    NotEnoughReplicas,
    Overloaded,
    ZBrokerError,
    is_schema_refusal,
)
from zbroker.gateways.kafka import codecs, records
from zbroker.gateways.kafka.apis.membership import transactional_id
from zbroker.gateways.kafka.client.cluster_client import Outcome
from zbroker.gateways.kafka.errors import (
    REFUSALS,
    VERSION_ADVICE,
    CloseConnection,
    Code,
    KafkaError,
    Refusal,
    failure,
    transaction_failure,
)
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.records import SHORT_BYTES
from zbroker.gateways.kafka.sequences import Writer
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.kafka.configs import LONG_MAX, unpacked_limit

TIMEOUT_MIN_MS, TIMEOUT_MAX_MS = 1000, 30_000
OVERLOAD_PAUSE = 0.05

ACKS: dict[int, messages.Acks] = {-1: "all", 1: "leader", 0: "leader"}
"""The gateway waits for the leader even if the client does not: that slows a fast client down, and shows losses."""

T = TypeVar("T")

_parse_size = lru_cache(maxsize=64)(parse_size)


async def produce(session: Session, request: Message) -> Callable[[], Awaitable[Fields | None]]:
    """Sends the batches in order. The function that is returned waits for the response; the next request need not."""
    while session.repeats:  # new batches would overtake them
        await asyncio.wait(session.repeats)
    missing = [topic.name for topic in request.topic_data if topic.name not in session.client.topics]
    unknown = await session.client.look_up(missing) if missing else {}
    appends = []
    async for name, partition in paced(
        (topic.name, partition) for topic in request.topic_data for partition in topic.partition_data
    ):
        appends.append(_Append(session, name, partition))
        await appends[-1].send(request, unknown)
    return partial(_respond, request.acks, appends)


async def _respond(acks: int, appends: list[_Append]) -> Fields | None:
    by_topic: dict[str, list[Fields]] = {}
    async for append in paced(appends):
        result = await append.result()
        if not acks and result["error_code"]:  # as Kafka does: the client then asks for metadata
            raise CloseConnection(f"records with acks=0 for {append.name!r} are lost: {result.get('error_message')}")
        by_topic.setdefault(append.name, []).append(result)
    return (
        {"responses": [{"name": name, "partition_responses": results} for name, results in by_topic.items()]}
        if acks
        else None
    )


class _Append:
    """One batch on its way to its partition."""

    def __init__(self, session: Session, name: str, partition: Message) -> None:
        self.name = name
        self._session = session
        self._number: int = partition.index
        self._data: memoryview = partition.records or memoryview(b"")
        self._header: records.KafkaHeader | None = None
        self._sequence = -1
        self._may_be_first = False
        self._transaction = ""
        self._settings: dict[str, messages.SettingText] = {}
        self._sent: asyncio.Future[Outcome] | Fields = {}
        self._send_again: Callable[[], asyncio.Future[Outcome]] | None = None
        self._repeat: asyncio.Future[None] | None = None

    async def send(self, request: Message, unknown: dict[str, ZBrokerError]) -> None:
        client, gateway = self._session.client, self._session.gateway
        if self._session.version < 3 or records.has_old_format(self._data):
            self._session.warn("version", f"it produces in the format of before Kafka 0.11; {VERSION_ADVICE}")
        try:
            _check_request(request, self._session.version)
            header = self._header = records.read_header(self._data)
            if header.attributes & records.TRANSACTIONAL:
                self._transaction = _transaction_of(request, header)
            if header.producer_id >= 0 and header.base_sequence >= 0:
                writer, is_only = self._writer(header), len(gateway.monitor.brokers.configured) == 1
                self._sequence = gateway.sequences.unwrap(writer, header.base_sequence)
                self._may_be_first = gateway.sequences.begin(writer, self._sequence, is_only_gateway=is_only)
            topic = client.find(self.name, unknown, self._number)
            self._settings = topic.settings
            _check_batch(topic, header, len(self._data), self._session.version)
            wall = time.time_ns() // 1_000_000
            times = _times_taken(topic, wall)
            batch = await self._unpack(
                partial(records.from_kafka, self._data, header, sequence=self._sequence, wall=wall, times=times)
            )
        except InvalidTimestamp as error:
            named = await self._name_records(partial(records.has_wrong_time, header, times), str(error))
            self._sent = self._failure(error) | named
            return
        except REFUSALS as error:
            self._sent = self._failure(error)
            if self._sent["error_code"] == Code.UNSUPPORTED_COMPRESSION_TYPE and self._session.version < 7:
                self._session.warn("version", f"{error}; {VERSION_ADVICE}")
            return
        message = messages.Produce(
            topic=self.name, topic_id=topic.topic_id, partition=self._number,
            acks="all" if header.producer_id >= 0 else ACKS[request.acks],
            timeout=min(max(request.timeout_ms, TIMEOUT_MIN_MS), TIMEOUT_MAX_MS),
            any_sequence=self._may_be_first, kafka_size=len(self._data),
        )  # fmt: skip
        if self._transaction:
            message.transaction = self._transaction
            if self._session.version >= 12:  # each transaction begins at sequence 0: any other means lost records
                message.adds, message.any_sequence = True, False
        send = partial(client.send, message, (self.name, self._number), batch)
        if not request.acks and self._session.repeats:  # one was refused while this one was unpacked
            self._sent = asyncio.get_running_loop().create_future()
            self._sent.set_result((Overloaded("an earlier batch waits for a busy node"), None))
        else:
            self._sent = send()
        if not request.acks:
            self._send_again = send
            self._sent.add_done_callback(self._on_first_outcome)

    def _on_first_outcome(self, sent: asyncio.Future[Outcome]) -> None:
        """Holds the connection's next requests back at once, though the batch is repeated only in its turn."""
        if self._send_again and not sent.cancelled() and isinstance(sent.result()[0], Overloaded):
            self._repeat = sent.get_loop().create_future()
            self._session.repeats.add(self._repeat)

    async def _unpack(self, work: Callable[..., T]) -> T:
        """Does work on the records, up to a `limit`. Only a try shows whether compressed ones are many."""
        turns = self._session.gateway.turns
        limit = unpacked_limit(_parse_size(self._settings["max_batch"]), self._session.client.batch_max)
        if len(self._data) <= SHORT_BYTES:
            try:
                return await turns.run(partial(work, limit=min(limit, SHORT_BYTES)))
            except KafkaError as error:
                if error.code != Code.MESSAGE_TOO_LARGE:
                    raise
        return await turns.run(partial(work, limit=limit), is_long=True)

    async def result(self) -> Fields:
        result = self._sent if isinstance(self._sent, dict) else await self._result_of(await self._outcome(self._sent))
        if self._header is not None and self._sequence >= 0:
            result["error_code"] = self._session.gateway.sequences.settle(
                self._writer(self._header), self._sequence, self._header.record_count, result["error_code"],
                result.get("expected"), first=self._may_be_first,
            )  # fmt: skip
        if result["error_code"]:
            result["base_offset"] = -1
            self._session.gateway.counts["refused_batches_total"][Code(result["error_code"]).name] += 1
        elif self._header is not None:
            self._session.gateway.counts["produced_records_total"][""] += self._header.record_count
            self._session.gateway.counts["produced_bytes_total"][""] += len(self._data)
        return result

    async def _outcome(self, sent: asyncio.Future[Outcome]) -> Outcome:
        """A client with acks=0 repeats nothing, so the gateway does while a node is only busy, or slows the user."""
        outcome, deadline = await sent, time.monotonic() + TIMEOUT_MAX_MS / 1000
        pause = 0.0  # most have waited behind an earlier batch already
        while self._send_again and isinstance(error := outcome[0], Overloaded):
            if "rate" not in error.details and time.monotonic() >= deadline:
                break
            await asyncio.sleep(pause)
            outcome, pause = await self._send_again(), OVERLOAD_PAUSE
        self._send_again = None
        if self._repeat is not None:
            self._session.repeats.remove(self._repeat)
            self._repeat.set_result(None)
        return outcome

    def _writer(self, header: records.KafkaHeader) -> Writer:
        return self._session.id, self.name[:255], self._number, header.producer_id, header.producer_epoch

    async def _result_of(self, outcome: Outcome) -> Fields:
        reply, _ = outcome
        if isinstance(reply, InvalidRecord) and is_schema_refusal(reply):
            return self._failure(reply) | _name_misfits(reply)
        if isinstance(reply, InvalidRecord) and not reply.outcome_unknown and self._header is not None:
            sentence = "a record of a compacted topic needs a key"
            return self._failure(reply) | await self._name_records(records.has_no_key, sentence)
        if isinstance(reply, ZBrokerError):
            return self._failure(reply)
        assert isinstance(reply, messages.ProduceReply)
        return {
            "index": self._number,
            "error_code": Code.NONE,
            "base_offset": reply.base_offset,
            "log_append_time_ms": reply.append_time if self._settings["timestamp"] == "append" else -1,
            "log_start_offset": reply.log_start_offset,
        }

    async def _name_records(self, is_wrong: Callable[[Any], bool], sentence: str) -> Fields:
        """The records for which the batch is refused."""
        assert self._header is not None
        try:
            indexes = await self._unpack(partial(records.indexes_of, is_wrong, self._data, self._header))
        except KafkaError:  # those behind them are malformed
            return {}
        return {"record_errors": [{"batch_index": index, "batch_index_error_message": sentence} for index in indexes]}

    def _failure(self, error: Refusal) -> Fields:
        # Without a log start offset, Java repeats a batch of an unknown producer for ever, and never renews its epoch.
        result = {"index": self._number, "log_start_offset": 0, **failure(error, Code.NOT_LEADER_OR_FOLLOWER)}
        if isinstance(error, KafkaError):
            return result
        if self._transaction:
            result |= transaction_failure(error, self._transaction, Code.NOT_LEADER_OR_FOLLOWER)
        if isinstance(error, NotEnoughReplicas):
            result["error_code"] = (
                Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND if error.outcome_unknown else Code.NOT_ENOUGH_REPLICAS
            )
        elif error.outcome_unknown:
            result["error_code"] = Code.REQUEST_TIMED_OUT
        return result | {"expected": error.details.get("expected")}


def _name_misfits(refusal: InvalidRecord) -> Fields:
    """Returns the records that the topic's schema has refused. The node explains only the first."""
    first, *others = refusal.details["indexes"][: records.RECORD_ERRORS_MAX]
    sentences = {first: str(refusal)} | dict.fromkeys(others, "the record does not fit the topic's schema")
    return {
        "record_errors": [
            {"batch_index": index, "batch_index_error_message": sentence} for index, sentence in sentences.items()
        ]
    }


def _check_batch(topic: messages.Topic, header: records.KafkaHeader, size: int, version: int) -> None:
    """Checks what Kafka does before it unpacks a batch."""
    limit = min(_parse_size(topic.settings["max_batch"]), int(topic.kafka_configs.get("max.message.bytes", LONG_MAX)))
    if size > limit:
        raise KafkaError(
            Code.MESSAGE_TOO_LARGE, f"the batch has {size} bytes, and the topic takes {limit} (max.message.bytes)"
        )
    if header.attributes & records.CODEC_MASK == codecs.ZSTD and version < 7:
        raise KafkaError(Code.UNSUPPORTED_COMPRESSION_TYPE, "zstd needs version 7 of Produce")


def _times_taken(topic: messages.Topic, wall: int) -> range | None:
    if topic.settings["timestamp"] == "append":
        return None
    if not (configs := topic.kafka_configs):
        return records.ANY_TIME
    either = configs.get("message.timestamp.difference.max.ms", LONG_MAX)
    before, after = (int(configs.get(f"message.timestamp.{side}.max.ms", either)) for side in ("before", "after"))
    return range(max(0, wall - before), min(wall + after + 1, records.ANY_TIME.stop))


def _check_request(request: Message, version: int) -> None:
    if version < 3:
        raise KafkaError(Code.UNSUPPORTED_VERSION, "the client uses the protocol of before Kafka 0.11")
    if request.acks not in ACKS:
        raise KafkaError(Code.INVALID_REQUIRED_ACKS, f"found acks={request.acks}, expected -1, 0 or 1")


def _transaction_of(request: Message, header: records.KafkaHeader) -> str:
    if request.transactional_id is None:
        raise KafkaError(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "a transactional batch needs a transactional.id")
    if min(header.producer_id, header.producer_epoch, header.base_sequence) < 0:
        raise KafkaError(Code.INVALID_RECORD, "a transactional batch needs a producer id, an epoch and a sequence")
    return transactional_id(request.transactional_id)
