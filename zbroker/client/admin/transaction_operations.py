"""Lists, describes and aborts transactions, and lists a partition's producers, as operations of the admin client.

An open transaction keeps ordinary readers from all later records of its partitions, so an operator has to be able to
find and end it. A listing asks the leader of each partition of `__transactions`, page by page.
"""

from __future__ import annotations

from zbroker.client.admin.operations import ask, find_topic, metadata
from zbroker.client.admin.requests import TransactionCoordinator
from zbroker.client.base_client import check_transactional_id, require
from zbroker.client.records import ProducerDescription, TopicPartition, TransactionDescription
from zbroker.errors import Forbidden, InvalidTransactionState, UnknownTopic, UnknownTransaction
from zbroker.protocol import messages
from zbroker.shared.topics import TRANSACTIONS_TOPIC


async def transactions(idle: bool) -> list[TransactionDescription]:
    """See `Admin.transactions`."""
    try:
        _, topic = await find_topic(TRANSACTIONS_TOPIC)
    except (UnknownTopic, Forbidden):
        return []  # there has been no transaction yet, or the user has a right on none
    found: list[messages.TransactionInfo] = []
    for part in topic.partitions:
        after = None
        while after != -1:
            message = messages.ListTransactions(part.partition, idle, -1 if after is None else after)
            leader = TopicPartition(TRANSACTIONS_TOPIC, part.partition)
            page = await ask(message, messages.ListTransactionsReply, leader)
            found, after = found + page.transactions, page.next
    return sorted(map(_describe, found), key=lambda one: one.name)


async def describe_transaction(name: str) -> TransactionDescription:
    """See `Admin.describe_transaction`."""
    message = messages.DescribeTransaction(check_transactional_id(name))
    # Looking for a coordinator would create `__transactions`.
    if any(topic.error == UnknownTopic.code for topic in (await metadata([TRANSACTIONS_TOPIC])).topics):
        raise UnknownTransaction(f"there is no transactional id {name!r}: this cluster has never had one")
    reply = await ask(message, messages.DescribeTransactionReply, TransactionCoordinator(name))
    return _describe(reply.transaction)


async def abort_transaction(which: str | TransactionDescription) -> TransactionDescription:
    """See `Admin.abort_transaction`."""
    found = which if isinstance(which, TransactionDescription) else (await describe_transaction(which))
    if found.state != "open":
        raise InvalidTransactionState(f"{found.name!r} has no open transaction to abort: it is {found.state}")
    message = messages.AbortTransaction(found.name, found.producer_id, found.producer_epoch)
    await ask(message, messages.AbortTransactionReply, TransactionCoordinator(found.name))
    return found


def _describe(info: messages.TransactionInfo) -> TransactionDescription:
    partitions = sorted(TopicPartition(one.topic, number) for one in info.partitions for number in one.partitions)
    return TransactionDescription(
        info.transactional_id, info.state, None if info.age < 0 else info.age / 1000, info.timeout / 1000,
        None if info.last_outcome == "none" else info.last_outcome, info.producer_id, info.producer_epoch,
        tuple(partitions), tuple(info.groups),
    )  # fmt: skip


async def producers(topic: str, partition: int) -> list[ProducerDescription]:
    """See `Admin.producers`."""
    require(type(partition) is int and partition >= 0, f"a partition is a number from 0 on, not {partition!r}")
    _, found = await find_topic(topic)
    message = messages.DescribeProducers(topic, found.topic_id, partition)
    reply = await ask(message, messages.DescribeProducersReply, TopicPartition(topic, partition))
    return [
        ProducerDescription(
            one.producer_id, one.producer_epoch,
            *(None if known < 0 else known for known in (one.last_sequence, one.last_append_time, one.open_from)),
        )
        for one in reply.producers
    ]  # fmt: skip
