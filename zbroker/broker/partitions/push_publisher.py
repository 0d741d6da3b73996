"""Pushes what is committed of one partition to its subscribers."""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.broker.first_release import BATCH_EPOCH, BEACON_EPOCH, EARLY_BATCH_EPOCH, PushForAll
from zbroker.broker.interfaces import ClientTransport
from zbroker.protocol.batch import Buffer
from zbroker.protocol.frames import subject
from zbroker.replication.replica import Replica


class PushPublisher:
    """One partition's subject and the head that its pushes have."""

    def __init__(self, transport: ClientTransport, topic_id: str, topic: str, number: int) -> None:
        self._transport = transport
        self._subject = subject(topic, number)
        self._head = PushForAll(topic_id=topic_id, partition=number)
        self.extra_beacons = 0
        """How many more times batches are followed by a beacon, for a reader of the first release."""

    @property
    def has_subscribers(self) -> bool:
        """Whether the partition has subscribers."""
        return self._transport.has_subscribers(self._subject)

    def publish(self, replica: Replica, batches: Iterable[Buffer | None]) -> None:
        """Pushes batches in order, if there are subscribers; None: only where the partition begins and ends."""
        if not self._transport.has_subscribers(self._subject):
            return
        head = self._head
        head.leader_epoch, head.high_watermark = replica.epoch, replica.high_watermark
        head.log_start_offset = replica.log.start_offset
        batch_epoch = EARLY_BATCH_EPOCH if self.extra_beacons else BATCH_EPOCH
        for batch in batches:
            head.epoch = BEACON_EPOCH if batch is None else batch_epoch
            self._transport.publish(self._subject, head, batch)
        if head.epoch == EARLY_BATCH_EPOCH and self.extra_beacons:
            self.extra_beacons -= 1
            head.epoch = BEACON_EPOCH
            self._transport.publish(self._subject, head)
