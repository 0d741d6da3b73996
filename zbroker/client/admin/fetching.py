"""The fetch operation of occasional readers, such as backups, tables and the console. Pure: see `operations`."""

from __future__ import annotations

from typing import Any

from zbroker.client.admin.operations import ask
from zbroker.client.network.network_client import Body
from zbroker.client.records import TopicPartition
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch, checked_fetch, single_batches


async def fetch_batches(message: messages.Fetch, **options: Any) -> tuple[messages.FetchReply, list[Batch]]:
    """Sends a fetch to the partition's leader, and returns the reply with its checked batches.

    The fetch is repeated if the batches were damaged on their way. `options` are those of an `AdminRequest`.
    """
    partition = TopicPartition(message.topic or "", message.partition)

    async def exchange(fetch: messages.Fetch) -> tuple[messages.FetchReply, Body]:
        bodies: list[Body] = []
        reply = await ask(fetch, messages.FetchReply, partition, on_body=bodies.append, **options)
        return reply, bodies[0]

    return await checked_fetch(exchange, message, single_batches)
