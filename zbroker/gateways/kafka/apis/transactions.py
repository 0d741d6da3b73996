"""The requests of a transactional producer to its coordinator. The gateway keeps nothing, so any gateway serves them.

In Kafka's older protocol a client adds its partitions and groups itself, and keeps its epoch. In the newer one
(KIP-890), which begins with Produce 12, TxnOffsetCommit 5 and EndTxn 5, a write adds its partition or group, and
the end of each transaction raises the epoch.
"""

from __future__ import annotations

import secrets
from typing import Any

from zbroker.client.network.request_size import split_list
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.gateways.kafka.apis.membership import group_name, transactional_id
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, Refusal, failure, transaction_failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages

PARTITIONS_PER_ENTRY = 1000


def producer_of(producer_id: int, epoch: int) -> dict[str, Any]:
    """The fields by which zbroker's requests name a producer."""
    return {"producer_id": max(-1, producer_id), "producer_epoch": max(-1, epoch)}


def _refuse(session: Session, name: str, error: Refusal, fenced_since: int = 2) -> Fields:
    """These responses have no sentence, so the log gets those that end a producer or its transaction."""
    fields = transaction_failure(error, name)
    if fields["error_code"] != Code.COORDINATOR_NOT_AVAILABLE:
        session.warn("transaction", f"the producer {name[:255]!r} is refused: {error}")
    is_lost = isinstance(error, ZBrokerError) and error.details.get("reason") == "records_lost"
    if fields["error_code"] == Code.INVALID_PRODUCER_EPOCH and is_lost:
        fields["error_code"] = _code_for_retry(session) or Code.INVALID_TXN_STATE
    if fields["error_code"] == Code.INVALID_PRODUCER_EPOCH and session.version >= fenced_since:
        fields["error_code"] = Code.PRODUCER_FENCED
    return fields


def _code_for_retry(session: Session) -> Code | None:
    """Returns the EndTxn error after which this client repeats its transaction; None if every error is fatal."""
    if "-StreamThread-" in session.client_id:  # Kafka Streams recovers from fencing, but stops at an abortable error
        return Code.INVALID_PRODUCER_EPOCH
    if session.version >= 5:
        return Code.TRANSACTION_ABORTABLE
    if session.version == 0 or session.software == "kafka-python":  # aiokafka sends version 0
        return None
    return Code.UNKNOWN_PRODUCER_ID


async def init_producer_id(session: Session, request: Message) -> Fields:
    name, message = request.transactional_id, messages.InitProducerId()
    try:
        if (request.producer_id == -1) != (request.producer_epoch == -1):  # it must not fence the present producer
            raise KafkaError(Code.INVALID_REQUEST, "expected both the producer's id and its epoch, or -1 for both")
        if name is not None:
            message = messages.InitProducerId(
                transactional_id=transactional_id(name), transaction_timeout=max(0, request.transaction_timeout_ms),
                request_id=secrets.token_hex(16), **producer_of(request.producer_id, request.producer_epoch),
            )  # fmt: skip
        reply = await session.client.ask(message)
    except REFUSALS as error:
        refusal = (
            failure(error, Code.COORDINATOR_LOAD_IN_PROGRESS) if name is None else _refuse(session, name, error, 4)
        )
        if isinstance(error, InvalidRequest) and "limit" in error.details:
            refusal["error_code"] = Code.INVALID_TRANSACTION_TIMEOUT
        return {"producer_epoch": -1, **refusal}
    return {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}


async def add_partitions_to_txn(session: Session, request: Message) -> Fields:
    client, name, topics = session.client, request.v3and_below_transactional_id, request.v3and_below_topics
    producer = producer_of(request.v3and_below_producer_id, request.v3and_below_producer_epoch)
    unknown = await client.look_up(topic.name for topic in topics)
    codes: dict[tuple[str, int], Code] = {}
    async for key in paced((topic.name, number) for topic in topics for number in topic.partitions):
        try:
            client.find(key[0], unknown, key[1])
        except ZBrokerError as error:
            codes[key] = failure(error, Code.UNKNOWN_TOPIC_OR_PARTITION)["error_code"]
    # librdkafka gives the transaction up at OPERATION_NOT_ATTEMPTED, even beside a code that it would repeat.
    others = Code.OPERATION_NOT_ATTEMPTED if set(codes.values()) - {Code.UNKNOWN_TOPIC_OR_PARTITION} else None
    try:
        entries = [
            messages.TopicPartitions(
                topic=topic.name, topic_id=client.find(topic.name, unknown).topic_id,
                partitions=topic.partitions[at : at + PARTITIONS_PER_ENTRY],
            )
            for topic in (() if codes else topics)
            for at in range(0, len(topic.partitions), PARTITIONS_PER_ENTRY)
        ]  # fmt: skip
        for part in split_list(entries):
            await client.ask(
                messages.AddToTransaction(transactional_id=transactional_id(name), partitions=part, **producer)
            )
    except REFUSALS as error:
        others = _refuse(session, name, error)["error_code"]
    others = others or (Code.COORDINATOR_LOAD_IN_PROGRESS if codes else Code.NONE)
    results = [
        {
            "name": topic.name,
            "results_by_partition": [
                {"partition_index": number, "partition_error_code": codes.get((topic.name, number), others)}
                for number in topic.partitions
            ],
        }
        async for topic in paced(topics)
    ]
    return {"results_by_topic_v3and_below": results}


async def add_offsets_to_txn(session: Session, request: Message) -> Fields:
    try:
        message = messages.AddToTransaction(
            transactional_id=transactional_id(request.transactional_id), groups=[group_name(request.group_id)],
            **producer_of(request.producer_id, request.producer_epoch),
        )  # fmt: skip
        await session.client.ask(message)
    except REFUSALS as error:
        return _refuse(session, request.transactional_id, error)
    # librdkafka (2.12 to 2.16, which send version 0) goes on to the group's coordinator that it remembers. If that
    # broker has left the metadata since, it waits for ever, unless one of its connections ends.
    session.is_expected = session.version == 0
    return {}


async def end_txn(session: Session, request: Message) -> Fields:
    try:
        message = messages.EndTransaction(
            transactional_id=transactional_id(request.transactional_id), commit=request.committed,
            keep_epoch=session.version < 5, cannot_retry=_code_for_retry(session) is None,
            **producer_of(request.producer_id, request.producer_epoch),
        )  # fmt: skip
        reply = await session.client.ask(message)
    except REFUSALS as error:
        return _refuse(session, request.transactional_id, error)
    return {"producer_id": reply.producer_id, "producer_epoch": reply.producer_epoch}
