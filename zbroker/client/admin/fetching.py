"""The fetch operation of occasional readers, such as backups, tables and the console. Pure: see `operations`."""

from __future__ import annotations

import types
from typing import Any

from zbroker.client.admin.operations import Operation, ask
from zbroker.client.network.network_client import Body
from zbroker.client.records import TopicPartition
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch, checked_fetch, single_batches


def fetch_batches(message: messages.Fetch, **options: Any) -> Operation[tuple[messages.FetchReply, list[Batch]]]:
    """Sends a fetch to the partition's leader, and returns the reply with its checked batches.

    The fetch is repeated if the batches were damaged on their way. `options` are those of an `AdminRequest`.
    """
    partition = TopicPartition(message.topic or "", message.partition)

    @types.coroutine  # so its requests pass through `checked_fetch` to whatever runs the operation
    def exchange(fetch: messages.Fetch) -> Operation[tuple[messages.FetchReply, Body]]:
        bodies: list[Body] = []
        reply = yield from ask(fetch, messages.FetchReply, partition, on_body=bodies.append, **options)
        return reply, bodies[0]

    return (yield from checked_fetch(exchange, message, single_batches).__await__())
