"""Polls past unreadable records, for zbroker's own readers.

A consumer raises an error at damaged or malformed records, and stays there until `skip_damaged` is called. Here the
caller's `on_unreadable` first gets the offsets, so that it can report the gap or refuse to go on.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from zbroker.client.records import Record, TopicPartition
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.protocol.unreadable import unreadable_offsets

if TYPE_CHECKING:
    from zbroker.client.consumer.consumer import Consumer

OnUnreadable = Callable[[TopicPartition, range, ZBrokerError], None]
"""Gets the offsets that are about to be skipped. It raises if the reader has to stop there."""


def poll_skipping(consumer: Consumer, timeout: float, max_records: int, on_unreadable: OnUnreadable) -> list[Record]:
    """Returns the next records, or no records if it has skipped unreadable offsets."""
    try:
        return consumer.poll(timeout, max_records)
    except ZBrokerError as error:
        if unreadable_offsets(error) is None:
            raise
        tp = TopicPartition(error.details["topic"], error.details["partition"])
        if offsets := unreadable_offsets(error, consumer.position(*tp)):
            on_unreadable(tp, offsets, error)
        with contextlib.suppress(InvalidRequest):  # a group may take the partition at any time
            consumer.skip_damaged()
        return []
