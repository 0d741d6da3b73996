"""The subscriptions and assignments that classic consumers exchange as bytes. Every version begins like version 0."""

from __future__ import annotations

from zbroker.kafka import wire
from zbroker.protocol.messages import TopicPartitions

CONSUMER = "consumer"
_VERSION = bytes(2)


def read_subscription(data: bytes) -> frozenset[str] | None:
    """The topics in a member's metadata; None if they are malformed."""
    try:
        return frozenset(wire.codec("ConsumerProtocolSubscription", 0).read(wire.Reader(data, len(_VERSION))).topics)
    except wire.Malformed:
        return None


def read_assignment(data: bytes) -> dict[str, list[int]]:
    """The partitions in an assignment by topic; none if it is malformed."""
    try:
        found = wire.codec("ConsumerProtocolAssignment", 0).read(wire.Reader(data, len(_VERSION)))
    except wire.Malformed:
        return {}
    return {assigned.topic: assigned.partitions for assigned in found.assigned_partitions}


def encode_subscription(topics: list[str]) -> bytes:
    """The metadata that a classic member with these topics would have."""
    return _VERSION + wire.encode("ConsumerProtocolSubscription", 0, {"topics": topics})


def encode_assignment(assignment: list[TopicPartitions]) -> bytes:
    """The assignment that a classic member with these partitions would have."""
    topics = [{"topic": assigned.topic, "partitions": assigned.partitions} for assigned in assignment]
    return _VERSION + wire.encode("ConsumerProtocolAssignment", 0, {"assigned_partitions": topics})
