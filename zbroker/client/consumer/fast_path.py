"""Lets `poll` return all records of the only waiting batch in one step, which lowers the latency of single records.

The usual path makes a `BatchInHand`, which tracks how many of a batch's records have been returned. That is needless if
one call returns them all. A consumer that keeps up with its topic usually finds just one small batch, which the
client's thread has put into the buffer by `PartitionFetcher.take_next_batch`.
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
    """Returns all records of a batch, and moves the position behind it.

    Returns None, and changes nothing, if the usual path is needed: for example, if the batch has too many records, has
    other attributes than compression, cannot be decoded, or was fetched before a seek.
    """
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
