"""Listing, describing and aborting transactions, as Kafka's tools and Flink do."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator

from zbroker.errors import UnknownTransaction, ZBrokerError
from zbroker.gateways.kafka.apis.groups import coordinators
from zbroker.gateways.kafka.apis.membership import transactional_id
from zbroker.gateways.kafka.apis.transactions import producer_of
from zbroker.gateways.kafka.errors import REFUSALS, Code, Refusal, code_of, failure, transaction_failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.sequences import WRAP
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.topics import TRANSACTIONS_TOPIC

BUSY_STATES = {"open": "Ongoing", "committing": "PrepareCommit", "aborting": "PrepareAbort"}
IDLE_STATES = {"none": "Empty", "committed": "CompleteCommit", "aborted": "CompleteAbort"}
STATES = {*BUSY_STATES.values(), *IDLE_STATES.values(), "Dead", "PrepareEpochFence"}


def _describe(found: messages.TransactionInfo) -> Fields:
    return {
        "transactional_id": found.transactional_id,
        "producer_id": found.producer_id,
        "producer_epoch": found.producer_epoch,
        "transaction_state": BUSY_STATES.get(found.state) or IDLE_STATES[found.last_outcome],
        "transaction_timeout_ms": found.timeout,
        "transaction_start_time_ms": time.time_ns() // 1_000_000 - found.age if found.age >= 0 else -1,
        "topics": [{"topic": topic.topic, "partitions": topic.partitions} for topic in found.partitions],
    }


def _code(error: Refusal, temporary: Code) -> Code:
    """Java's admin client repeats these requests on `temporary`, and not when a coordinator is said to be away."""
    code = code_of(error, Code.COORDINATOR_NOT_AVAILABLE)
    return temporary if code == Code.COORDINATOR_NOT_AVAILABLE else code


async def _listed(session: Session, *, only_own: bool, include_idle: bool) -> AsyncIterator[messages.TransactionInfo]:
    brokers = session.gateway.monitor.brokers
    for partition in await coordinators(session, TRANSACTIONS_TOPIC):
        if only_own and brokers.for_node(partition.leader or "") != brokers.own:
            continue
        message = messages.ListTransactions(partition=partition.partition, include_idle=include_idle)
        while True:
            reply = await session.client.ask(message, partition.leader)
            async for found in paced(reply.transactions):
                yield found
            if reply.next < 0:
                break
            message.after = reply.next


async def list_transactions(session: Session, request: Message) -> Fields:
    """Clients ask every broker, so each lists the ids that it coordinates."""
    states, producers = set(request.state_filters), set(request.producer_id_filters)
    least_age = request.duration_filter
    include_idle = not states or not states.isdisjoint(IDLE_STATES.values())
    try:
        listed = [
            _describe(found)
            async for found in _listed(session, only_own=True, include_idle=include_idle)
            if (not producers or found.producer_id in producers) and (least_age <= 0 or found.age > least_age)
        ]
    except REFUSALS as error:
        return {"error_code": _code(error, Code.COORDINATOR_LOAD_IN_PROGRESS)}
    return {
        "unknown_state_filters": [state for state in request.state_filters if state not in STATES],
        "transaction_states": [each for each in listed if not states or each["transaction_state"] in states],
    }


async def describe_transactions(session: Session, request: Message) -> Fields:
    described = []
    async for name in paced(dict.fromkeys(request.transactional_ids)):
        try:
            if not await coordinators(session, TRANSACTIONS_TOPIC):  # looking for one would create the topic
                raise UnknownTransaction
            reply = await session.client.ask(messages.DescribeTransaction(transactional_id=transactional_id(name)))
            described.append(_describe(reply.transaction))
        except UnknownTransaction:
            described.append({"transactional_id": name, "error_code": Code.TRANSACTIONAL_ID_NOT_FOUND})
        except REFUSALS as error:
            described.append({"transactional_id": name, **transaction_failure(error, name)})
    return {"transaction_states": described}


async def describe_producers(session: Session, request: Message) -> Fields:
    unknown = await session.client.look_up(topic.name for topic in request.topics)
    wanted = dict.fromkeys((topic.name, number) for topic in request.topics for number in topic.partition_indexes)
    by_topic: dict[str, list[Fields]] = {}
    async for name, number in paced(wanted):
        try:
            session.client.find(name, unknown, number)
            reply = await session.client.ask(messages.DescribeProducers(topic=name, partition=number), (name, number))
            result: Fields = {"active_producers": [_describe_producer(each) async for each in paced(reply.producers)]}
        except ZBrokerError as error:
            result = failure(error, Code.NOT_LEADER_OR_FOLLOWER)
        by_topic.setdefault(name, []).append({"partition_index": number, **result})
    return {"topics": [{"name": name, "partitions": partitions} for name, partitions in by_topic.items()]}


def _describe_producer(found: messages.ProducerInfo) -> Fields:
    return {
        "producer_id": found.producer_id,
        "producer_epoch": found.producer_epoch,
        "last_sequence": found.last_sequence % WRAP if found.last_sequence >= 0 else -1,
        "last_timestamp": found.last_append_time,
        "coordinator_epoch": -1,
        "current_txn_start_offset": found.open_from,
    }


async def write_txn_markers(session: Session, request: Message) -> Fields:
    """Kafka's tools abort a transaction in one partition. That would tear it, so its coordinator aborts all of it."""
    markers = []
    async for marker in paced(request.markers):
        code = await _abort(session, marker)
        topics = [
            {
                "name": topic.name,
                "partitions": [{"partition_index": at, "error_code": code} for at in topic.partition_indexes],
            }
            for topic in marker.topics
        ]
        markers.append({"producer_id": marker.producer_id, "topics": topics})
    return {"markers": markers}


async def _abort(session: Session, marker: Message) -> Code:
    if marker.transaction_result:
        return Code.CLUSTER_AUTHORIZATION_FAILED
    try:
        async for found in _listed(session, only_own=False, include_idle=False):
            if (found.producer_id, found.producer_epoch) == (marker.producer_id, marker.producer_epoch):
                producer = producer_of(found.producer_id, found.producer_epoch)
                await session.client.ask(messages.AbortTransaction(transactional_id=found.transactional_id, **producer))
                return Code.NONE
    except REFUSALS as error:
        return _code(error, Code.NOT_LEADER_OR_FOLLOWER)
    return Code.INVALID_PRODUCER_EPOCH
