"""ListOffsets: the first offset of a partition, its end, the first offset from a time on, or the latest record."""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.errors import ZBrokerError
from zbroker.gateways.kafka.apis.fetch import WAVE_MAX, isolation_of
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.errors import Code, failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import in_waves
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.protocol.timestamps import TIMESTAMP_MAX

LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3


async def list_offsets(session: Session, request: Message) -> Fields:
    client = session.client
    unknown = await client.look_up(topic.name for topic in request.topics)
    wanted = list(
        {
            (topic.name, asked.partition_index): asked.timestamp
            for topic in request.topics
            for asked in topic.partitions
        }.items()
    )
    least = MAX_TIMESTAMP if session.version >= 7 else EARLIEST
    by_topic: dict[str, list[Fields]] = {}
    calls = (
        _find_offset(client, unknown, *partition, time, least, isolation_of(request)) for partition, time in wanted
    )
    for ((name, number), _), result in zip(wanted, await in_waves(calls, WAVE_MAX), strict=True):
        by_topic.setdefault(name, []).append({"partition_index": number, **result})
    return {"topics": [{"name": name, "partitions": parts} for name, parts in by_topic.items()]}


async def _find_offset(
    client: ClusterClient, unknown: dict[str, ZBrokerError], name: str, number: int, time: int, least: int,
    isolation: messages.Isolation,
) -> Fields:  # fmt: skip
    if time < least:
        return {"error_code": Code.UNSUPPORTED_VERSION}
    message = messages.ListOffsets(topic=name, partition=number, timestamp=max(time, 0), isolation=isolation)
    message.at = "latest" if time == LATEST else "earliest" if time == EARLIEST else "time"
    try:
        client.find(name, unknown, number)
        reply = await client.ask(message, (name, number))
        if time == MAX_TIMESTAMP:
            reply = await _find_latest(client, name, message, reply)
    except ZBrokerError as error:
        return failure(error, Code.NOT_LEADER_OR_FOLLOWER)
    # If no record is as late, zbroker answers with the end and Kafka with -1.
    is_missing = message.at == "time" and reply.timestamp < 0
    return {} if is_missing else {"offset": reply.offset, "timestamp": reply.timestamp}


async def _find_latest(
    client: ClusterClient, name: str, message: messages.ListOffsets, found: messages.ListOffsetsReply
) -> messages.ListOffsetsReply:
    """The first record with the largest timestamp, by bisection from the first record on.

    A node answers from memory while no record is as late, and every other answer raises the lower bound.
    """
    low, high = found.timestamp, TIMESTAMP_MAX
    while 0 <= low < high:
        time = (low + high + 1) // 2
        reply = await client.ask(replace(message, timestamp=time), (name, found.partition))
        if reply.timestamp < time:
            high = time - 1
        else:
            found, low = reply, reply.timestamp
    return found
