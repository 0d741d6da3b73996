"""The fetch operation of occasional readers, such as backups, tables and the console. Pure: see `operations`."""

from __future__ import annotations

from typing import Any

from zbroker.client.admin.operations import Operation, ask
from zbroker.client.network.network_client import Body
from zbroker.client.records import TopicPartition
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch, ChunkReader


def fetch_batches(message: messages.Fetch, **options: Any) -> Operation[tuple[messages.FetchReply, list[Batch]]]:
    """Sends a fetch to the partition's leader, and returns the reply with its checked batches.

    The fetch is repeated if the batches were damaged on their way. `options` are those of an `AdminRequest`.
    """
    partition = TopicPartition(message.topic or "", message.partition)
    reader = ChunkReader(message.offset)
    while True:
        bodies: list[Body] = []
        reply = yield from ask(message, messages.FetchReply, partition, on_body=bodies.append, **options)
        batches = reader.take(bodies[0], reply.next_offset)
        if batches is not None:
            return reply, batches
