"""Decides which of a producer's waiting batches fail when their deadline has passed. Pure.

If the program has set a `delivery_timeout`, or uses transactions, they all fail. Otherwise a long outage must not lose
records that nobody looks at. So a batch then fails only if it is *watched*: each of its records has an `on_delivery`,
or a call that is waiting for it. Any other batch is *kept*. It stays in its place, with its sequence, and is retried
until it has an outcome. The queues are ordered by age, so kept batches are at the front.
"""

from __future__ import annotations

from collections import deque

from zbroker.client.producer.delivery import ProducerBatch


def take_expired(batches: deque[ProducerBatch], now: float) -> list[ProducerBatch]:
    """Removes and returns the batches that are given up. The oldest batch is the first."""
    expired = []
    at = _first_not_kept(batches)
    while at < len(batches) and now >= (batch := batches[at]).deadline:
        if batch.is_kept or (batch.owner.keeps_unwatched and not batch.is_watched()):
            batch.owner.keep(batch)
            at += 1
        else:
            del batches[at]
            expired.append(batch)
    return expired


def next_expiry(batches: deque[ProducerBatch], now: float) -> float:
    """Returns when to call `take_expired` again. There must be a batch."""
    at = _first_not_kept(batches)
    return batches[at].deadline if at < len(batches) else now + batches[0].owner.delivery_timeout


def _first_not_kept(batches: deque[ProducerBatch]) -> int:
    """Searches from the end, so that the cost does not grow with the length of an outage."""
    if not batches or not batches[0].is_kept:
        return 0
    return len(batches) - next(count for count, batch in enumerate(reversed(batches)) if batch.is_kept)
