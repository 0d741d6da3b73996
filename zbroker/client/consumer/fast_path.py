"""A consumer's fast path for a lone record: `poll` hands out the only batch that waits, without taking it in hand.

The client's thread has put that batch into the buffer by `PartitionFetcher.take_next_batch`.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.client.consumer.batch_decoder import decode_batch
from zbroker.client.consumer.offset_committer import OffsetAndEpoch
from zbroker.client.consumer.prefetch_buffer import CompletedFetch
from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import COMPRESSION_MASK


def collect_only_batch(
    fetch: CompletedFetch, subscription: SubscriptionState, max_records: int, clock: Callable[[], float]
) -> list[Record] | None:
    """The records of a batch, if all of it fits. If this returns None, nothing has changed."""
    part = fetch.batch
    if part is None or part.header.span >= max_records or part.header.attributes > COMPRESSION_MASK:
        return None
    try:
        records = decode_batch(fetch, part)
    except ZBrokerError:
        return None
    end = OffsetAndEpoch(fetch.position, part.header.leader_epoch)
    if records and subscription.hand_out_whole(fetch.tp, fetch.fetched_for, records, end, clock()):
        return records
    return None
