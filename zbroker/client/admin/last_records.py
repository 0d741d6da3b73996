"""Reads each partition of a topic backwards from its end, for as long as the records meet a condition.

Some readers have to know what a topic holds before they read it from its start. For example, a topic may begin with
plain records and end with versions of a table's rows, which need another treatment. At most `LAST_RECORDS_MAX` records
of each partition are read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice, takewhile

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError

LAST_RECORDS_MAX = 200_000


def last_records(client: Admin, name: str, is_wanted: Callable[[Record], bool]) -> Iterator[Record]:
    """Yields the wanted records with which each partition ends, the newest first.

    It stops at the first error, which the reader's consumer reports.
    """
    with suppress(ZBrokerError):
        topic = find_topic(client, name)
        for partition in topic.partitions:
            if partition.leader:
                history = PartitionHistory(client, topic, partition.partition)
                records = islice(history.records_before(history.end), LAST_RECORDS_MAX)
                yield from takewhile(is_wanted, records)
