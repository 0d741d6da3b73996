"""Defines the metrics of a Kafka gateway, and the line of JSON in which it sends them to its node.

A node's gateway runs in a child process, and the node serves the gateway's metrics together with its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from zbroker.base import counts as shared
from zbroker.base.counts import Counts

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

_PREFIX = "zbroker_kafka_"
METRICS = {
    "up": ("1 while the gateway runs", ""),
    "connections": ("open connections", ""),
    "buffered_bytes": ("bytes of requests and responses in memory", ""),
    "classic_groups": ("groups of the classic protocol that it holds", ""),
    "cpu_seconds_total": ("CPU time; it can use one core", ""),
    "requests_total": ("requests", "api"),
    "produced_records_total": ("records that were acknowledged", ""),
    "produced_bytes_total": ("bytes of their batches, as clients sent them", ""),
    "refused_batches_total": ("batches that got an error, such as one on which clients repeat them", "code"),
    "fetched_bytes_total": ("bytes of batches, as clients got them", ""),
    "warnings_total": ("warnings, including those that were not logged", "kind"),
}
"""Help text and label. Their names begin with `zbroker_kafka_`."""

DOWN: Counts = {"up": {"": 0}}


def encode_line(counts: Counts) -> bytes:
    """The metrics for the pipe to the node."""
    return msgspec.json.encode(counts) + b"\n"


def decode_line(line: bytes) -> Counts | None:
    """The metrics in a line, behind the gateway's signs of life; None if it was cut short."""
    try:
        return msgspec.json.decode(line.lstrip(b"."), type=Counts)
    except msgspec.MsgspecError:
        return None


def registry(latest: Callable[[], Counts]) -> CollectorRegistry:
    """The metrics for prometheus-client, which asks for the latest ones on a thread of its own."""
    return shared.registry(_PREFIX, METRICS, latest)


def exposition(counts: Counts | None) -> bytes:
    """The metrics in Prometheus's text format. None stands for a gateway that does not run."""
    return shared.exposition(_PREFIX, METRICS, counts or DOWN)
