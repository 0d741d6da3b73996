"""Pushes one partition's newly committed batches to its subscribers, so that they get them without a fetch.

Whether a transaction's records may be read is known only from its marker, and only a read of the log hides aborted
ones. So a transaction's batches are never pushed, nor any batch beyond the last stable offset. If that leaves nothing,
a beacon goes out instead, and subscribers fetch what they lack.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.core.broker.interfaces import ClientTransport
from zbroker.core.replication.replica import Replica
from zbroker.protocol.batch import Buffer, read_header
from zbroker.protocol.frames import subject
from zbroker.protocol.messages import Push


class PushPublisher:
    """One partition's subject and the head that its pushes have."""

    def __init__(self, transport: ClientTransport, topic_id: str, topic: str, number: int) -> None:
        self._transport = transport
        self._subject = subject(topic, number)
        self._head = Push(topic_id=topic_id, partition=number)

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
        head.log_start_offset, head.replicated_end = replica.log.start_offset, -1
        if replica.log.producers.transactions:
            batches = self._hold_back(replica, batches)
        for batch in batches:
            self._transport.publish(self._subject, head, batch)

    def _hold_back(self, replica: Replica, batches: Iterable[Buffer | None]) -> list[Buffer | None]:
        """Ends the head at the last stable offset, and leaves the batches that anybody may read, or else a beacon."""
        head, end = self._head, replica.high_watermark
        head.high_watermark = stable = replica.log.last_stable_offset(end)
        if stable < end:
            head.replicated_end = end
        headers = ((batch, read_header(batch)) for batch in batches if batch is not None)
        return [batch for batch, header in headers if header.next_offset <= stable and not header.is_transactional] or [
            None
        ]
