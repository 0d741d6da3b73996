"""Keeps the producer ids of closed logins, so that the same user's next login continues them with a higher epoch.

A *login* is what `zbroker web` keeps for one user: its own producers and other clients of the cluster, with that user's
rights. Only a limited number stay open. So if more users take turns, each request may close a login and open another.

A partition remembers each producer id for seven days. With a new id for each login, such users would add an entry to
the nodes' memory with every request.

A *writer* is a login's producer, or the writer of one of its tables. `lend` gives it an id before its first write, and
`take_back` takes the id after its last. For a producer, `has_ended` must be true by then. Otherwise two writers could
use one id, and the new one's epoch would fence the batches that the old one still sends.
"""

from __future__ import annotations

from typing import Protocol

from zbroker.client.aio.producer import AsyncProducer
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.protocol.messages import MetadataReply

EPOCH_MAX = 1 << 30
"""An id is passed on only below this epoch. The upper half is left for the writer, which raises it after failures."""


class Writer(Protocol):
    """An idempotent writer."""

    def last_identity(self) -> tuple[int, int]:
        """Returns the producer id, which is negative if there is none, and the highest epoch that was used."""

    def continue_identity(self, producer_id: int, last_epoch: int) -> None:
        """Makes an unused writer continue the id of a writer that has ended."""


_spare: dict[tuple[str, str], list[tuple[int, int]]] = {}
"""By cluster id and user."""


def writer_of(producer: AsyncProducer) -> Writer:
    """Returns a producer's loop, which may be used only before its first record and after it is closed."""
    loop = producer._producer._connection.handler
    assert isinstance(loop, ProducerLoop)
    return loop


def has_ended(producer: AsyncProducer) -> bool:
    """Returns whether a closed producer's thread has ended. `close` waits only for a limited time."""
    return producer._producer._connection.join(0)


def lend(writer: Writer, metadata: MetadataReply) -> None:
    """Gives an unused writer a spare id of its user, if there is any."""
    if spare := _spare.get((metadata.cluster_id, metadata.user)):
        writer.continue_identity(*spare.pop())


def take_back(writer: Writer, metadata: MetadataReply) -> None:
    """Keeps the id of a writer that has ended."""
    producer_id, epoch = writer.last_identity()
    if producer_id >= 0 and epoch < EPOCH_MAX:
        _spare.setdefault((metadata.cluster_id, metadata.user), []).append((producer_id, epoch))
