"""What members of the consumer protocol (KIP-848) have subscribed to.

They send only the fields that have changed, and zbroker needs all of them with each change. They may also have a
regular expression, whose topics change without a word from the member.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import re2

from zbroker.client.network.request_size import names_fit
from zbroker.kafka.errors import Code, KafkaError
from zbroker.kafka.wire import Message
from zbroker.protocol.messages import NO_TOPICS, TopicPartitions

SESSION_TIMEOUT = 45.0
"""Seconds, as in Kafka: members cannot choose it, and need the time to find another gateway."""
MEMBERS_MAX = 10_000
ASSIGNORS: dict[str, Literal["sticky", "range"]] = {"uniform": "sticky", "range": "range"}

_OPTIONS = re2.Options()
_OPTIONS.log_errors, _OPTIONS.max_mem = False, 256 << 10


class Subscription(msgspec.Struct):
    """One member's fields."""

    names: list[str] = []
    regex: str = ""
    instance_id: str | None = None
    rack: str | None = None
    assignor: Literal["sticky", "range"] = "sticky"
    rebalance_timeout: int = 300_000
    heard_at: float = 0.0
    owned: list[TopicPartitions] | None = None
    """What it has last reported; None if it was told another assignment since."""

    def topics(self, known: Mapping[str, object]) -> list[str]:
        """The subscribed topics, with those of the known ones that match. Raises `KafkaError`."""
        matching = filter(_compile(self.regex).fullmatch, known) if self.regex else ()
        return sorted({*self.names, *matching}) or [NO_TOPICS]


class Subscriptions:
    """The subscriptions by user, group and member."""

    def __init__(self) -> None:
        self._members: dict[tuple[str, str, str], Subscription] = {}

    def update(self, key: tuple[str, str, str], beat: Message, now: float) -> Subscription:
        """A member's subscription after a heartbeat. Raises `KafkaError`."""
        found = self._members.pop(key, None)
        if found is None or beat.member_epoch == 0:
            if beat.member_epoch and beat.rebalance_timeout_ms < 0:  # only a heartbeat with all fields has the timeout
                raise KafkaError(Code.FENCED_MEMBER_EPOCH, "the member is new to this gateway, and has to join again")
            found = Subscription()
        if beat.server_assignor not in (None, *ASSIGNORS):
            raise KafkaError(Code.UNSUPPORTED_ASSIGNOR, f"group.remote.assignor is {' or '.join(ASSIGNORS)}")
        names = beat.subscribed_topic_names
        if not names_fit(
            [*(names or ()), *filter(None, (beat.subscribed_topic_regex, beat.instance_id, beat.rack_id))]
        ):
            raise KafkaError(Code.INVALID_REQUEST, "the subscription is too large")
        changes = {
            "names": names and [name for name in names if name and "*" not in name],  # no pattern to Kafka's clients
            "regex": beat.subscribed_topic_regex,
            "instance_id": beat.instance_id,
            "rack": beat.rack_id or None,
            "assignor": ASSIGNORS.get(beat.server_assignor),
            "rebalance_timeout": None if beat.rebalance_timeout_ms < 0 else beat.rebalance_timeout_ms,
        }
        found = msgspec.structs.replace(
            found, heard_at=now, **{name: new for name, new in changes.items() if new is not None}
        )
        self._members[key] = found
        self._expire(now)
        return found

    def on_reply(
        self, key: tuple[str, str, str], owned: list[TopicPartitions] | None, assignment: list[TopicPartitions] | None
    ) -> None:
        """Keeps what a member owns, to be repeated in its next heartbeats.

        zbroker may give and revoke a partition between two heartbeats, and then waits for its release. The member sees
        no change, and would never report one.
        """
        if (found := self._members.get(key)) is not None:
            found.owned = owned if assignment is None or _flat(assignment) == _flat(owned or []) else None

    def forget(self, key: tuple[str, str, str]) -> None:
        """A member has left, or was refused."""
        self._members.pop(key, None)

    def _expire(self, now: float) -> None:
        while len(self._members) > MEMBERS_MAX or now - next(iter(self._members.values())).heard_at > SESSION_TIMEOUT:
            del self._members[next(iter(self._members))]


def _flat(topics: list[TopicPartitions]) -> set[tuple[str, int]]:
    return {(topic.topic_id, number) for topic in topics for number in topic.partitions}


def _compile(regex: str) -> Any:
    """RE2 has Kafka's syntax, and no expression makes it take exponential time. It caches what it has compiled."""
    try:
        return re2.compile(regex, _OPTIONS)
    except re2.error as error:
        raise KafkaError(
            Code.INVALID_REGULAR_EXPRESSION, f"{regex!r} is no regular expression of RE2: {error}"
        ) from None
