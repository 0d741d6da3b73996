"""ListOffsets: the first offset of a partition, its end, or the first offset from a time on."""

from __future__ import annotations

import asyncio

from zbroker.errors import ZBrokerError
from zbroker.kafka.apis.fetch import WAVE_MAX
from zbroker.kafka.client.cluster_client import ClusterClient
from zbroker.kafka.errors import Code, failure
from zbroker.kafka.gateway import Session
from zbroker.kafka.wire import Fields, Message
from zbroker.protocol import messages

LATEST, EARLIEST = -1, -2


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
    by_topic: dict[str, list[Fields]] = {}
    for at in range(0, len(wanted), WAVE_MAX):
        wave = wanted[at : at + WAVE_MAX]
        found = await asyncio.gather(*(_find_offset(client, unknown, *partition, time) for partition, time in wave))
        for ((name, number), _), result in zip(wave, found, strict=True):
            by_topic.setdefault(name, []).append({"partition_index": number, **result})
    return {"topics": [{"name": name, "partitions": parts} for name, parts in by_topic.items()]}


async def _find_offset(
    client: ClusterClient, unknown: dict[str, ZBrokerError], name: str, number: int, time: int
) -> Fields:
    if time < EARLIEST:
        return {"error_code": Code.UNSUPPORTED_VERSION}
    message = messages.ListOffsets(topic=name, partition=number, timestamp=max(time, 0))
    message.at = "latest" if time == LATEST else "earliest" if time == EARLIEST else "time"
    try:
        client.find(name, unknown, number)
        reply = await client.ask(message, (name, number))
    except ZBrokerError as error:
        return failure(error, Code.NOT_LEADER_OR_FOLLOWER)
    # If no record is as late, zbroker answers with the end and Kafka with -1.
    return {} if time >= 0 and reply.timestamp < 0 else {"offset": reply.offset, "timestamp": reply.timestamp}
