"""Sends records as batches, and combines the writes of one turn that have no ticket.

A write with a ticket needs a batch of its own, which has its producer id. The leader appends such batches together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from zbroker.client.admin.requests import AdminRequest
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.records import TopicPartition
from zbroker.errors import InvalidRecord, MessageTooLarge, NotReady, TopicChanged, UnknownTopic
from zbroker.formats.times import now_ms
from zbroker.plain.client import UserClient
from zbroker.plain.requests import Row
from zbroker.plain.tokens import Ticket
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import Produce, ProduceReply, Topic

PRODUCE_TIMEOUT_MS = 3000
"""A write waits half of this for its user's rate, so it is stored or refused before its caller gets `again`."""
COMBINED_BYTES_MAX = 48 << 10
"""Less than the smallest frame limit of a node."""

Appended = asyncio.Future[ReplyOrError]


def append(
    client: UserClient, topic: Topic, partition: int, rows: Sequence[Row], ticket: Ticket | None = None
) -> Appended:
    """Sends records as one batch."""
    now = now_ms()
    times = [now if row[0] is None else row[0] for row in rows]
    base = times[0]
    records = [(time - base, row[1], row[2], row[3]) for time, row in zip(times, rows, strict=True)]
    if ticket is None:
        batch = encode_batch(records, base_timestamp=base, max_timestamp=max(times))
    else:
        batch = encode_batch(
            records, base_timestamp=base, max_timestamp=max(times),
            producer_id=ticket.producer_id, producer_epoch=ticket.counter, base_sequence=0,
        )  # fmt: skip
    if len(batch) > client.frame_max:  # a node would close the connection, which other users share
        refused: Appended = asyncio.Future()
        sentence = f"the records have {len(batch)} bytes, and the nodes take {client.frame_max} (limits: frame)"
        refused.set_result(MessageTooLarge(f"{sentence}; send fewer or smaller records"))
        return refused
    message = Produce(topic=topic.name, topic_id=topic.topic_id, partition=partition, timeout=PRODUCE_TIMEOUT_MS)
    attempts = 1 if ticket is None else None  # the caller repeats it too, and each repetition would be stored
    return client.send(AdminRequest(message, TopicPartition(topic.name, partition), attempts=attempts, body=batch))


class _Combined:
    """Writes of one user to one partition."""

    def __init__(self, client: UserClient, topic: Topic, partition: int) -> None:
        self.size = 0
        self.writes: list[tuple[Sequence[Row], Appended]] = []
        self._append = partial(append, client, topic, partition)

    def send(self) -> None:
        self._send(self.writes)

    def _send(self, writes: list[tuple[Sequence[Row], Appended]]) -> None:
        sent = self._append([row for rows, _ in writes for row in rows])
        sent.add_done_callback(partial(self._on_done, writes))

    def _on_done(self, writes: list[tuple[Sequence[Row], Appended]], sent: Appended) -> None:
        outcome = sent.result()
        if isinstance(outcome, UnknownTopic | TopicChanged):  # the leader or this port has older metadata
            outcome = NotReady("the topic has just been created or deleted; repeat the request")
        if len(writes) > 1 and isinstance(outcome, InvalidRecord | MessageTooLarge):
            for write in writes:  # one writer's mistake must not refuse the others
                self._send([write])
            return
        for rows, future in writes:
            if not future.done():
                future.set_result(outcome)
            if isinstance(outcome, ProduceReply):
                outcome = ProduceReply(base_offset=outcome.base_offset + len(rows))


class Combiner:
    """Collects writes until the turn ends. `turn` counts the turns that had any."""

    def __init__(self) -> None:
        self.turn = 0
        self._loop = asyncio.get_running_loop()
        self._open: dict[tuple[UserClient, str, int], _Combined] = {}

    def append(self, client: UserClient, topic: Topic, partition: int, rows: Sequence[Row], size: int) -> Appended:
        """Adds records of about `size` bytes to this turn's batch."""
        if not self._open:
            self._loop.call_soon(self._end_turn)
        key = client, topic.topic_id, partition
        if key in self._open and self._open[key].size + size > COMBINED_BYTES_MAX:
            self._open.pop(key).send()
        if key not in self._open:
            self._open[key] = _Combined(client, topic, partition)
        future: Appended = self._loop.create_future()
        self._open[key].writes.append((rows, future))
        self._open[key].size += size
        return future

    def _end_turn(self) -> None:
        self.turn += 1
        while self._open:
            self._open.popitem()[1].send()
