"""Finds the records that a bridge has set aside. `inbound.topic_retry` and `sql.retry` deliver them.

`zbroker bridge --retry` reads the topic for errors up to its present end. Several bridges may share that topic, so each
retry takes only the records whose header names its own bridge. Records of old versions lack that header, and are
recognised by their source topic and by the wording of their error.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping

from zbroker.client.consumer.consumer import Consumer
from zbroker.client.records import Record, TopicPartition
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun
from zbroker.data.bridge.inbound.topic_writer import sink_cluster
from zbroker.data.bridge.set_aside.error_topic import Misfit, bridge_name, read_misfit
from zbroker.data.bridge.settings import BridgeSettings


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
        return misfit if f"schema of topic {sink_name(settings, original)!r}" in misfit.reason else None
    return None if "schema of topic" in misfit.reason else misfit


def sink_name(settings: BridgeSettings, original: Record) -> str:
    """Returns the topic to which a bridge would have written a record."""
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
