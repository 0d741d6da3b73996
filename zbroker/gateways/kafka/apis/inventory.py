"""Answers Kafka's DescribeLogDirs and ListPartitionReassignments: the sizes of logs, and the partitions that move.

Kafka's web consoles send both requests routinely.
"""

from __future__ import annotations

import asyncio

from zbroker.errors import ZBrokerError
from zbroker.gateways.kafka.errors import failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages

STATUS_TIMEOUT = 3.0


async def describe_log_dirs(session: Session, request: Message) -> Fields:
    """One folder for this broker's node, or for each node if it has none. A replica has its leader's size."""
    client, own = session.client, session.gateway.settings.node
    try:
        await client.refresh()
    except ZBrokerError as error:
        return failure(error)
    nodes = [node.name for node in client.metadata.nodes if node.alive]
    replies = await asyncio.gather(
        *(client.send(messages.Status(include_logs=True), node, timeout=STATUS_TIMEOUT) for node in nodes)
    )
    states = {reply.node: reply for reply, _ in replies if isinstance(reply, messages.StatusReply)}
    logs = ((topic_id, log) for state in states.values() for topic_id, logs in state.logs.items() for log in logs)
    sizes = {(topic_id, log.partition): log.size async for topic_id, log in paced(logs)}
    wanted = {(topic.topic, number) for topic in request.topics or () for number in topic.partitions}
    folders: dict[str, dict[str, list[Fields]]] = {node: {} for node in states if own in ("", node)}
    every = ((known, each) for known in client.topics.values() for each in known.partitions)
    async for topic, partition in paced(every):
        size = sizes.get((topic.topic_id, partition.partition))
        if size is not None and (request.topics is None or (topic.name, partition.partition) in wanted):
            for node in folders.keys() & partition.replicas:
                found = {"partition_index": partition.partition, "partition_size": size}
                folders[node].setdefault(topic.name, []).append(found)
    return {
        "results": [
            {
                "log_dir": f"/{node}",
                "topics": [{"name": name, "partitions": partitions} for name, partitions in topics.items()],
                **_space(states[node]),
            }
            for node, topics in folders.items()
        ]
    }


def _space(state: messages.StatusReply) -> Fields:
    free = state.disk_free
    return {} if free is None else {"total_bytes": state.size + free, "usable_bytes": free}


async def list_partition_reassignments(session: Session, request: Message) -> Fields:
    try:
        await session.client.refresh()
    except ZBrokerError as error:
        return failure(error)
    ids = session.gateway.monitor.brokers.ids
    wanted = {(topic.name, number) for topic in request.topics or () for number in topic.partition_indexes}
    topics = []
    async for topic in paced(session.client.topics.values()):
        moving = [
            {
                "partition_index": each.partition,
                "replicas": [ids[node] for node in each.replicas],
                "adding_replicas": [ids[node] for node in each.target if node not in each.isr],
                "removing_replicas": [ids[node] for node in each.replicas if node not in each.target],
            }
            for each in topic.partitions
            if each.target and (request.topics is None or (topic.name, each.partition) in wanted)
        ]
        if moving:
            topics.append({"name": topic.name, "partitions": moving})
    return {"topics": topics}
