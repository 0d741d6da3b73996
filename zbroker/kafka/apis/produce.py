"""Produce and InitProducerId. The gateway keeps nothing: it acknowledges a batch when the leader has."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import TypeVar

from zbroker.errors import InvalidRecord, NotEnoughReplicas, ZBrokerError
from zbroker.kafka import records
from zbroker.kafka.client.cluster_client import Outcome
from zbroker.kafka.errors import NO_TRANSACTIONS, REFUSALS, CloseConnection, Code, KafkaError, Refusal, failure
from zbroker.kafka.gateway import Session
from zbroker.kafka.pacing import paced
from zbroker.kafka.records import SHORT_BYTES
from zbroker.kafka.sequences import Writer
from zbroker.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.units import parse_size

TIMEOUT_MIN_MS, TIMEOUT_MAX_MS = 1000, 30_000

ACKS: dict[int, messages.Acks] = {-1: "all", 1: "leader", 0: "leader"}
"""The gateway waits for the leader even if the client does not: that slows a fast client down, and shows losses."""

T = TypeVar("T")

_parse_size = lru_cache(maxsize=64)(parse_size)


async def init_producer_id(session: Session, request: Message) -> Fields:
    try:
        if request.transactional_id is not None:
            raise KafkaError(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
        reply = await session.client.ask(messages.InitProducerId())
    except REFUSALS as error:
        return {"producer_epoch": -1, **failure(error, Code.COORDINATOR_LOAD_IN_PROGRESS)}
    return {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}


async def produce(session: Session, request: Message) -> Callable[[], Awaitable[Fields | None]]:
    """Sends the batches in order. The function that is returned waits for the response; the next request need not."""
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
        self._settings: dict[str, messages.SettingText] = {}
        self._sent: asyncio.Future[Outcome] | Fields = {}

    async def send(self, request: Message, unknown: dict[str, ZBrokerError]) -> None:
        client = self._session.client
        try:
            _check_request(request, self._session.version)
            header = self._header = records.read_header(self._data)
            if header.producer_id >= 0 and header.base_sequence >= 0:
                self._sequence = self._session.gateway.sequences.unwrap(self._writer(header), header.base_sequence)
            topic = client.find(self.name, unknown, self._number)
            self._settings = topic.settings
            wall = time.time_ns() // 1_000_000
            batch = await self._unpack(
                partial(records.from_kafka, self._data, header, sequence=self._sequence, wall=wall)
            )
        except REFUSALS as error:
            self._sent = self._failure(error)
            return
        message = messages.Produce(
            topic=self.name, topic_id=topic.topic_id, partition=self._number,
            acks="all" if header.producer_id >= 0 else ACKS[request.acks],
            timeout=min(max(request.timeout_ms, TIMEOUT_MIN_MS), TIMEOUT_MAX_MS),
        )  # fmt: skip
        self._sent = client.send(message, (self.name, self._number), batch)

    async def _unpack(self, work: Callable[..., T]) -> T:
        """Does work on the records, up to the topic's `limit`. Only a try shows whether compressed ones are many."""
        turns, limit = self._session.gateway.turns, _parse_size(self._settings["max_batch"])
        if len(self._data) <= SHORT_BYTES:
            try:
                return await turns.run(partial(work, limit=min(limit, SHORT_BYTES)))
            except KafkaError as error:
                if error.code != Code.MESSAGE_TOO_LARGE:
                    raise
        return await turns.run(partial(work, limit=limit), is_long=True)

    async def result(self) -> Fields:
        result = self._sent if isinstance(self._sent, dict) else await self._result_of(await self._sent)
        if self._header is not None and self._sequence >= 0:
            result["error_code"] = self._session.gateway.sequences.settle(
                self._writer(self._header), self._sequence, self._header.record_count, result["error_code"],
                result.get("expected"),
            )  # fmt: skip
        if result["error_code"]:
            result["base_offset"] = -1
        return result

    def _writer(self, header: records.KafkaHeader) -> Writer:
        return self._session.id, self.name[:255], self._number, header.producer_id, header.producer_epoch

    async def _result_of(self, outcome: Outcome) -> Fields:
        reply, _ = outcome
        if isinstance(reply, InvalidRecord) and not reply.outcome_unknown and self._header is not None:
            indexes = await self._unpack(partial(records.without_keys, self._data, self._header))
            sentence = "a record of a compacted topic needs a key"
            errors = [{"batch_index": index, "batch_index_error_message": sentence} for index in indexes]
            return self._failure(reply) | {"record_errors": errors}
        if isinstance(reply, ZBrokerError):
            return self._failure(reply)
        assert isinstance(reply, messages.ProduceReply)
        return {
            "index": self._number,
            "error_code": Code.NONE,
            "base_offset": reply.base_offset,
            "log_append_time_ms": reply.append_time if self._settings["timestamp"] == "append" else -1,
        }

    def _failure(self, error: Refusal) -> Fields:
        # Without a log start offset, Java repeats a batch of an unknown producer for ever, and never renews its epoch.
        result = {"index": self._number, "log_start_offset": 0, **failure(error, Code.NOT_LEADER_OR_FOLLOWER)}
        if isinstance(error, KafkaError):
            return result
        if isinstance(error, NotEnoughReplicas):
            result["error_code"] = (
                Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND if error.outcome_unknown else Code.NOT_ENOUGH_REPLICAS
            )
        elif error.outcome_unknown:
            result["error_code"] = Code.REQUEST_TIMED_OUT
        return result | {"expected": error.details.get("expected")}


def _check_request(request: Message, version: int) -> None:
    if version < 3:
        raise KafkaError(Code.UNSUPPORTED_VERSION, "the client uses the protocol of before Kafka 0.11")
    if request.acks not in ACKS:
        raise KafkaError(Code.INVALID_REQUIRED_ACKS, f"found acks={request.acks}, expected -1, 0 or 1")
    if request.transactional_id is not None:
        raise KafkaError(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
