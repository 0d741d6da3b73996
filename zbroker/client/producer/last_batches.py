"""Checks before a commit that the partitions still have a transaction's acknowledged batches.

A node that restarts from an old disk image has lost acknowledged batches, and a commit would then make only a part of
the transaction visible. A log that has lost a batch refuses the producer's next batch as out of order. But no batch
follows a transaction's last batch in a partition. So that batch is sent again, and the leader must answer that it is a
duplicate at the same offset. Unlike a fetch, this needs no right to read.

A log loses batches only with a restart or a new leader. So nothing is sent while connections and leader epochs stay.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial

import msgspec

from zbroker.client.network.backoff import RetryBackoff, earliest
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import Body, NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.network.routes import PartitionLeader
from zbroker.client.producer.delivery import ProducerBatch
from zbroker.client.producer.lost_records import DISK_WENT_BACK, describe_loss
from zbroker.client.records import TopicPartition
from zbroker.errors import OutOfOrderSequence, UnknownProducer
from zbroker.protocol.messages import Produce, ProduceReply

CHECKS_MAX = 16
"""The most partitions that are asked at a time. A node limits a client's requests in flight."""


class _LastBatch(msgspec.Struct):
    """An acknowledged batch. `disconnects` and `leader_epoch` are from the last time that a leader confirmed it."""

    new_request: Callable[[], Produce]
    body: Body
    sequence: int
    reply: ProduceReply
    disconnects: int
    leader_epoch: int


class LastBatches:
    """The current transaction's last acknowledged batch in each partition.

    Attributes:
        checks: the requests that a commit has to wait for.
        loss: a sentence that names a lost batch; empty if no loss is known.
    """

    def __init__(
        self, network: NetworkClient, metadata: MetadataCache, random: Callable[[], float], attempt_timeout: float
    ) -> None:
        self.checks: dict[TopicPartition, RoutedRequest] = {}
        self.loss = ""
        self._batches: dict[TopicPartition, _LastBatch] = {}
        self._network = network
        self._metadata = metadata
        self._random = random
        self._attempt_timeout = attempt_timeout

    @property
    def trouble(self) -> str:
        """Why a commit waits; empty if it does not wait for a partition. Any thread may ask."""
        for tp, request in self.checks.copy().items():
            reason = request.last_error or "no leader has answered"
            return f"{tp.topic}/{tp.partition} has to confirm that it still has the transaction's records: {reason}"
        return ""

    def add(
        self, tp: TopicPartition, batch: ProducerBatch, reply: ProduceReply, new_request: Callable[[], Produce]
    ) -> None:
        """Keeps an acknowledged batch, unless a later batch was acknowledged before it."""
        if tp not in self._batches or self._batches[tp].sequence < batch.sequence:
            self._batches[tp] = _LastBatch(
                new_request, batch.encoded, batch.sequence, reply, self._network.disconnects, reply.leader_epoch
            )

    def check(self, now: float) -> float | None:
        """Sends the batches that may be lost. Returns when to call again."""
        for tp, batch in self._batches.items():
            may_be_lost = batch.disconnects != self._network.disconnects or batch.leader_epoch < self._leader_epoch(tp)
            if may_be_lost and tp not in self.checks and len(self.checks) < CHECKS_MAX:
                self.checks[tp] = RoutedRequest(
                    batch.new_request,
                    PartitionLeader(self._metadata, *tp, now),
                    self._network,
                    RetryBackoff(self._random),
                    partial(self._on_answer, tp),
                    now=now,
                    attempt_timeout=self._attempt_timeout,
                    body=batch.body,
                )
        due = None
        for request in list(self.checks.values()):
            due = earliest(due, request.step(now))
            if request.state == "done":  # its topic is gone, and another partition may wait for its turn
                due = now
        return due

    def forget_topics(self, topics: Container[str]) -> None:
        """Forgets the batches of deleted topics, for which no leader will answer."""
        for tp in [tp for tp in self._batches if tp.topic in topics]:
            del self._batches[tp]
            if tp in self.checks:
                self.checks.pop(tp).cancel()

    def clear(self) -> None:
        """Forgets the transaction."""
        for request in self.checks.values():
            request.cancel()
        self.checks.clear()
        self._batches.clear()
        self.loss = ""

    def _leader_epoch(self, tp: TopicPartition) -> int:
        leader = self._metadata.leader(*tp)
        return -1 if leader is None else leader.epoch

    def _on_answer(self, tp: TopicPartition, outcome: ReplyOrError, _now: float) -> None:
        del self.checks[tp]
        batch = self._batches[tp]
        batch.disconnects = self._network.disconnects
        batch.leader_epoch = self._leader_epoch(tp)
        if _shows_loss(outcome, batch.reply):
            self.loss = f"{describe_loss(tp, batch.reply.base_offset)}. {DISK_WENT_BACK}"


def _shows_loss(outcome: ReplyOrError, first: ProduceReply) -> bool:
    """Returns whether the answer to a repeated batch proves that the log had lost the batch."""
    if isinstance(outcome, ProduceReply):
        # An unanswered attempt may have stored the batch anew, which makes the next attempt a duplicate.
        has_moved = (outcome.base_offset, outcome.leader_epoch) != (first.base_offset, first.leader_epoch)
        return has_moved or not outcome.duplicate
    # Other errors prove nothing. For example, the transaction may have ended, and then the coordinator says how.
    return isinstance(outcome, OutOfOrderSequence | UnknownProducer)
