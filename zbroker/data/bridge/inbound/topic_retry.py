"""Implements `zbroker bridge --retry` for a sink topic: delivers the records that were set aside, once each.

How far it has got is in a record of the topic for errors, which is written in one transaction with the delivered
records. A group's offset would not do: it may expire before the records do, and its lag would raise alerts.

A record that still does not fit is written to the topic for errors again, in the same transaction, for a later retry.
"""

from __future__ import annotations

import contextlib
from functools import cache, partial
from hashlib import blake2b

from zbroker.base.units import parse_size
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.producer.accumulator import record_size, record_too_large
from zbroker.client.producer.producer import BUFFER_BYTES, Producer
from zbroker.client.producer.transaction import Transaction
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.copy.misfits import refusing_checker
from zbroker.data.bridge.copy.retried import RetriedCopies
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.inbound.topic_writer import missing_key, sink_cluster
from zbroker.data.bridge.set_aside.error_topic import Misfit, bridge_name
from zbroker.data.bridge.set_aside.retry import own_misfit, read_until_end, sink_name
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.protocol.messages import Topic

RETRIED_HEADER = "zbroker.retried"
"""Marks a record whose key is a bridge's name, and whose value is the offset up to which that bridge has retried."""


def retry_into_topic(job: BridgeRun, source: BatchClient) -> None:
    """Delivers the records of a bridge whose sink is a topic."""
    settings = job.settings
    servers, key = sink_cluster(settings)
    errors = str(settings.errors_to)
    name = bridge_name(settings).encode()
    identity = blake2b(b"%b %b" % (errors.encode(), name), digest_size=8).hexdigest()
    with (
        BatchClient(servers, settings.timeout, key=key) as admin,
        Producer(
            servers, key=key, transactional_id=f"zbroker-retry-{identity}", buffer_bytes=2 * BUFFER_BYTES
        ) as producer,
    ):
        find_topic(admin, errors)
        # This fences a retry that still runs, and settles the transaction of one that was killed.
        with producer.transaction(timeout=settings.timeout):
            pass
        sender = _Sender(settings, source, admin)
        job.is_ready = True
        with contextlib.closing(read_until_end(job, _retried(job, name))) as polls:
            for records in polls:
                own = [(record, misfit) for record in records if (misfit := own_misfit(settings, record))]
                if not own:
                    continue
                missing = [(record, misfit) for record, misfit in own if sender.claim(misfit.original)]
                with producer.transaction() as transaction:
                    reasons = [sender.send(transaction, record, misfit) for record, misfit in missing]
                    for partition, end in {record.partition: record.offset + 1 for record, _ in own}.items():
                        marked = [(RETRIED_HEADER, b"")]
                        transaction.send(errors, b"%d" % end, name, partition=partition, headers=marked)
                job.messages += reasons.count("")
                if refusals := list(filter(None, reasons)):
                    job.note_set_aside(errors, len(refusals), "a message", refusals[0], None)


def _retried(job: BridgeRun, name: bytes) -> dict[TopicPartition, int]:
    """Returns how far earlier retries have got."""
    ends = {}
    for records in read_until_end(job):
        for record in records:
            if record.key == name and RETRIED_HEADER in dict(record.headers) and (record.value or b"").isdigit():
                ends[TopicPartition(record.topic, record.partition)] = int(record.value)
    return ends


class _Sender:
    """Sends records to the topic and the partition that their bridge would have chosen."""

    def __init__(self, settings: BridgeSettings, source: BatchClient, sink: BatchClient) -> None:
        self._settings = settings
        self._source = source
        self._sink = sink
        self._find_sink = cache(partial(find_topic, sink))
        self._copies: dict[tuple[str, int], RetriedCopies] = {}

    def _copies_of(self, original: Record) -> RetriedCopies | None:
        if not original.topic:
            return None
        place = (original.topic, original.partition)
        if place not in self._copies:
            sink = self._find_sink(sink_name(self._settings, original))
            self._copies[place] = RetriedCopies(self._source, original.topic, self._sink, sink, original.partition)
        return self._copies[place]

    def claim(self, original: Record) -> bool:
        """Returns whether a record has yet to be sent."""
        copies = self._copies_of(original)
        return copies is None or copies.claim(original)

    def send(self, transaction: Transaction, record: Record, misfit: Misfit) -> str:
        """Sends a record to the sink. If it still does not fit, sets it aside again, and returns why."""
        original = misfit.original
        sink = self._find_sink(sink_name(self._settings, original))
        if reason := _refusal(sink, original):
            transaction.send(
                record.topic, record.value, record.key, partition=record.partition, timestamp=record.timestamp,
                headers=record.headers,
            )  # fmt: skip
            return reason
        copies = self._copies_of(original)
        transaction.send(
            sink.name, original.value, original.key, partition=_partition(self._settings, original),
            timestamp=misfit.valid_timestamp, headers=original.headers if copies is None else copies.headers(original),
        )  # fmt: skip
        return ""


def _refusal(sink: Topic, original: Record) -> str:
    """Returns why a topic would still refuse a record; empty if it takes the record."""
    size = record_size(original.value, original.key, original.headers)
    if size > (limit := parse_size(str(sink.settings["max_batch"]))):
        return str(record_too_large(size, limit, sink.name))
    if original.key is None and sink.settings["cleanup"] != "delete":
        return str(missing_key(sink.name))
    checker = refusing_checker(sink)
    if checker is not None and checker.misfits([original.value]):
        return f"it still does not fit the schema of topic {sink.name!r}: {checker.explain(original.value or b'')}"
    return ""


def _partition(settings: BridgeSettings, original: Record) -> int | None:
    """Returns the partition that the bridge would have chosen; None for that of the key."""
    if settings.source.kind == "topic":
        return original.partition
    if settings.partition is None:
        return None if settings.source.kind in ("mqtt", "parquet") else 0
    return None if settings.partition == "key" else settings.partition
