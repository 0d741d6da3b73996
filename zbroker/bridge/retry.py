"""`zbroker bridge --retry`: delivers the records that a bridge has set aside, once each.

=========== ============================================================================================
sink        how far the topic for errors has been retried
=========== ============================================================================================
`sql:`      is in the table's positions, and moves in the transaction of the rows
`topic:`    is in a record of that topic itself, written in one transaction with the delivered records
=========== ============================================================================================

A group's offset would not do: it expires before the records do, and its lag would raise alerts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Mapping
from functools import cache, partial
from hashlib import blake2b

from zbroker import Consumer, Producer, Record, TopicPartition
from zbroker.bridge.endpoint import TICK_S, BridgeRun
from zbroker.bridge.error_topic import Misfit, bridge_name, read_misfit
from zbroker.bridge.settings import BridgeSettings
from zbroker.bridge.topic_writer import sink_cluster
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.producer.producer import Transaction
from zbroker.client.topic_patterns import matches
from zbroker.protocol import messages
from zbroker.schemas.checker import checker_of

RETRIED_HEADER = "zbroker.retried"
"""Marks a record whose key is a bridge's name, and whose value is the offset up to which that bridge has retried."""


def own_misfit(settings: BridgeSettings, record: Record) -> Misfit | None:
    """Returns what a record of the topic for errors stands for, if this bridge has set it aside."""
    misfit = read_misfit(record)
    if misfit is None:
        return None
    if misfit.bridge is not None:
        return misfit if misfit.bridge == bridge_name(settings) else None
    # Up to version 0.7.2 no header named the bridge.
    original = misfit.original
    is_from_source = matches([settings.source.address], original.topic) if original.topic else False
    if is_from_source != (settings.source.kind == "topic"):
        return None
    if settings.sink.kind == "topic":
        return misfit if f"schema of topic {_sink_name(settings, original)!r}" in misfit.reason else None
    return None if "schema of topic" in misfit.reason else misfit


def _sink_name(settings: BridgeSettings, original: Record) -> str:
    return settings.sink.address.replace("{topic}", original.topic)


def read_until_end(
    job: BridgeRun, starts: Mapping[TopicPartition, int] | None = None
) -> Generator[list[Record], None, None]:
    """Yields the records that the topic for errors has now, from `starts` on. Ends early if the job is stopped."""
    servers, key = sink_cluster(job.settings)
    topic = str(job.settings.errors_to)
    with Consumer(servers, topic, key=key, start="earliest", until_end=True) as consumer:
        while not consumer.ended and not job.stopping.is_set():
            records = consumer.poll(TICK_S)
            if starts:
                records = [one for one in records if one.offset >= starts.get(TopicPartition(topic, one.partition), 0)]
            if records:
                yield records


def retry_into_topic(job: BridgeRun) -> None:
    """Delivers the records of a bridge whose sink is a topic."""
    settings = job.settings
    servers, key = sink_cluster(settings)
    name = bridge_name(settings).encode()
    identity = blake2b(b"%b %b" % (str(settings.errors_to).encode(), name), digest_size=8).hexdigest()
    with (
        BatchClient(servers, settings.timeout, key=key) as admin,
        Producer(servers, key=key, transactional_id=f"zbroker-retry-{identity}") as producer,
    ):
        errors = find_topic(admin, str(settings.errors_to))
        # This fences a retry that still runs, and settles the transaction of one that was killed.
        with producer.transaction(timeout=settings.timeout):
            pass
        sink_of = cache(partial(find_topic, admin))
        job.is_ready = True
        with contextlib.closing(read_until_end(job, _retried(job, name))) as polls:
            for records in polls:
                own = [(record, misfit) for record in records if (misfit := own_misfit(settings, record))]
                if not own:
                    continue
                with producer.transaction() as transaction:
                    reasons = [
                        _send(settings, transaction, record, misfit, sink_of(_sink_name(settings, misfit.original)))
                        for record, misfit in own
                    ]
                    for partition, end in {record.partition: record.offset + 1 for record, _ in own}.items():
                        marked = [(RETRIED_HEADER, b"")]
                        transaction.send(errors.name, b"%d" % end, name, partition=partition, headers=marked)
                job.messages += reasons.count("")
                if refusals := list(filter(None, reasons)):
                    job.note_set_aside(len(refusals), "a message", refusals[0])


def _retried(job: BridgeRun, name: bytes) -> dict[TopicPartition, int]:
    """Returns how far earlier retries have got."""
    ends = {}
    for records in read_until_end(job):
        for record in records:
            if record.key == name and RETRIED_HEADER in dict(record.headers) and (record.value or b"").isdigit():
                ends[TopicPartition(record.topic, record.partition)] = int(record.value)
    return ends


def _send(
    settings: BridgeSettings, transaction: Transaction, record: Record, misfit: Misfit, sink: messages.Topic
) -> str:
    """Sends a record to the sink. If it still does not fit, sets it aside again, and returns why."""
    original = misfit.original
    if sink.schema is not None and sink.schema.mode == "refuse":
        checker = checker_of(sink.schema)
        if checker.misfits([original.value]):
            place = {"partition": record.partition, "timestamp": record.timestamp}
            transaction.send(record.topic, record.value, record.key, headers=record.headers, **place)
            return f"it still does not fit the schema of topic {sink.name!r}: {checker.explain(original.value or b'')}"
    transaction.send(
        sink.name, original.value, original.key, partition=_partition(settings, original),
        timestamp=misfit.valid_timestamp, headers=original.headers,
    )  # fmt: skip
    return ""


def _partition(settings: BridgeSettings, original: Record) -> int | None:
    """Returns the partition that the bridge would have chosen; None for that of the key."""
    if settings.source.kind == "topic":
        return original.partition
    if settings.partition is None:
        return None if settings.source.kind in ("mqtt", "parquet") else 0
    return None if settings.partition == "key" else settings.partition
