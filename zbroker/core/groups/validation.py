"""Checks that a group's name and a member's heartbeat are within fixed bounds, before the coordinator acts on them.

The coordinator stores and matches what members send, so without these bounds one client could fill its memory or hold
up its node. Bad input is answered with `invalid_request` and a sentence that says what was expected. The checks that
depend on the groups' state are in `coordinator`.
"""

from __future__ import annotations

from zbroker.base.units import format_duration
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import GroupHeartbeat

TOPICS_MAX = 1_000
"""Names and patterns that one member may subscribe to."""
SUBSCRIPTION_MAX = 64 << 10
"""Characters that they may have together."""
KAFKA_TOPICS_MAX, KAFKA_SUBSCRIPTION_MAX = 5_000, 256 << 10
"""These two limits for a client of Kafka. They are higher, since its gateway turns a regular expression into a list of
topics."""
OWNED_MAX = 1 << 16
"""Partitions that a member may report."""
SESSION_MIN, SESSION_MAX = 500, 3_600_000
"""The range of a member's `session_timeout`, in ms."""
RELEASE_MIN, RELEASE_MAX = 500, 86_400_000
"""The range of a member's `rebalance_timeout`, in ms: how long it may take to release a revoked partition."""


def check_group(name: str) -> None:
    """A group has a name.

    Raises:
        InvalidRequest: it has none, or one with control characters.
    """
    if not name or any(ord(letter) < 32 or ord(letter) == 127 for letter in name):
        raise InvalidRequest(
            f"found group name {name[:60]!r}, expected 1 to 255 characters, none of them control characters"
        )


def check_heartbeat(request: GroupHeartbeat) -> None:
    """That a heartbeat is within bounds.

    Raises:
        InvalidRequest: it is not; the sentence names the field.
    """
    check_group(request.group)
    if not request.member_id:
        raise InvalidRequest("member_id: found nothing, expected 1 to 64 characters chosen at random")
    if request.instance_id == "":
        raise InvalidRequest("instance_id: found nothing, expected nil or 1 to 255 characters")
    if (owned := sum(len(topic.partitions) for topic in request.owned or ())) > OWNED_MAX:
        raise InvalidRequest(f"owned: found {owned} partitions, expected at most {OWNED_MAX}")
    if not request.subscribed_topics:
        return
    count, size = (KAFKA_TOPICS_MAX, KAFKA_SUBSCRIPTION_MAX) if request.kafka_member else (TOPICS_MAX, SUBSCRIPTION_MAX)
    if len(request.subscribed_topics) > count or sum(map(len, request.subscribed_topics)) > size:
        raise InvalidRequest(
            f"subscribed_topics: found {len(request.subscribed_topics)} names and patterns, expected at most "
            f"{count}, of {size} characters together"
        )
    if not all(request.subscribed_topics):
        raise InvalidRequest("subscribed_topics: found an empty name, expected names and patterns")
    _check_time("session_timeout", request.session_timeout, SESSION_MIN, SESSION_MAX)
    _check_time("rebalance_timeout", request.rebalance_timeout, RELEASE_MIN, RELEASE_MAX)


def _check_time(name: str, found: int, low: int, high: int) -> None:
    if not low <= found <= high:
        raise InvalidRequest(
            f"{name}: found {format_duration(found)}, expected {format_duration(low)} to {format_duration(high)}"
        )
