"""Defines what a partition remembers of each recent batch of an idempotent producer.

A producer that gets no answer sends its batch again. The leader recognises the duplicate by the producer's epoch and
sequence numbers, and answers with the offset and time of the batch that it has stored. For that, `producer_state` keeps
a `BatchMetadata` for each of a producer's last few batches. They are saved in *producer snapshots*, the files that
spare a restart the reading of all batch headers, so the order of the fields is a stored format.

An idle producer is forgotten after some days, but an outbox may repeat its last batch after months. An outbox takes a
new producer id at each start. Under each id, its epochs count up from the same random number in `FIRST_EPOCHS`, which
is higher than any other producer's epoch. That number therefore identifies the outbox, and lets a partition keep only
the outbox's newest producer id for long.
"""

from __future__ import annotations

import msgspec

from zbroker.protocol.outbox_epochs import FIRST_EPOCHS


class BatchMetadata(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One batch of a producer.

    Attributes:
        epoch: the producer's epoch.
        base_sequence, last_sequence: the sequence numbers of the batch's first and last record.
        base_offset, append_time, leader_epoch: the leader's stamp, with which a duplicate is answered.
        run_time: the cluster's run time at the append, from which the producer's idle time is counted.
        is_first: the producer was unknown before this batch, or had expired. The search for a duplicate ends here.
        first_epoch: for an outbox, the epoch of the first known batch of this producer id. It is 0 for other producers,
            and in the snapshots of older versions, where `epoch` stands in for it.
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
