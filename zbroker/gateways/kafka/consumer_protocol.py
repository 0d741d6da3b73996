"""Reads and writes the subscriptions and assignments that the consumers of a classic group exchange as bytes.

In Kafka's classic protocol, the members compute the assignment, and the coordinator only passes these bytes on. The
gateway still looks into them, for example to show zbroker's tools who reads which partition. It also makes such bytes
for the members of other groups, when a Kafka tool describes them. Every version of the format begins like version 0, so
only that is read.
"""

from __future__ import annotations

from zbroker.gateways.kafka import wire

CONSUMER = "consumer"
SHORT_BYTES = 8 << 10
"""Up to so many are read or written within a turn of the event loop."""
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


def encode_assignment(assignment: dict[str, list[int]]) -> bytes:
    """The assignment that a classic member with these partitions would have."""
    topics = [{"topic": name, "partitions": numbers} for name, numbers in assignment.items()]
    return _VERSION + wire.encode("ConsumerProtocolAssignment", 0, {"assigned_partitions": topics})
