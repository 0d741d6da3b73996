"""`BatchMetadata`: what a partition remembers of a producer's batch, in memory and in a producer snapshot."""

from __future__ import annotations

import msgspec

from zbroker.protocol.outbox_epochs import FIRST_EPOCHS


class BatchMetadata(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A producer's batch, from its header.

    Attributes:
        is_first: the producer was unknown before it, or had expired.
        first_epoch: the epoch with which an outbox's producer has begun. It is 0 for other producers, and in the
            snapshots of older versions.
    """

    epoch: int
    base_sequence: int
    last_sequence: int
    base_offset: int
    append_time: int
    run_time: int
    leader_epoch: int
    is_first: bool = False
    first_epoch: int = 0

    @property
    def outbox(self) -> int:
        """The number that the producer ids of one outbox share, or 0 if the batch is not an outbox's."""
        return (self.first_epoch or self.epoch) if self.epoch >= FIRST_EPOCHS.start else 0
