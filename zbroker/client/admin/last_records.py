"""Looks at a topic's end, for readers that have to know what a topic holds before they read it from its start."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError


def last_records(client: Admin, name: str) -> list[Record]:
    """Returns each partition's last record, up to the first error. The reader's consumer reports such an error."""
    records: list[Record] = []
    with suppress(ZBrokerError):
        topic = find_topic(client, name)
        for partition in topic.partitions:
            if partition.leader:
                history = PartitionHistory(client, topic, partition.partition)
                records += islice(history.records_before(history.end), 1)
    return records
