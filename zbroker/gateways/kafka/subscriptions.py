"""Remembers what the members of Kafka's consumer protocol (KIP-848) have subscribed to, to complete their heartbeats.

The gateway turns each heartbeat of such a member into one of zbroker's. But Kafka's member sends only the fields that
have changed, while zbroker's coordinator needs all of them with each change. For example, a member joins with the topic
`orders` and the assignor `range`, and later sends only the topics `orders` and `returns`. Without this cache, the
gateway could not repeat `range`. A member may also subscribe by a regular expression. The gateway matches that against
the topics at each heartbeat, so that a new topic is added without a word from the member.

The cache is only in this gateway's memory. It lacks a member after a restart, and after the member was dropped for its
silence, for a refused heartbeat or for `MEMBERS_MAX`. An entry is outdated if the member has got a later epoch through
another gateway. In these cases `can_complete` is False for a partial heartbeat, and the caller answers with an error
that makes the member send all fields again.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import re2

from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Message
from zbroker.protocol.frames import HEARTBEAT_MAX
from zbroker.protocol.messages import NO_TOPICS, GroupHeartbeatReply, TopicPartitions

SESSION_TIMEOUT = 45.0
"""Seconds after which a silent member is out, as in Kafka. Members cannot choose it.

It has to leave them the time to find another gateway.
"""
MEMBERS_MAX = 10_000
BYTES_MAX, ITEM_BYTES = 128 << 20, 50
"""What all subscriptions together may take in memory, and about what one item of their lists takes."""
REGEX_MAX, WIDE_CLASSES_MAX = 1000, 20
"""The most characters of a regular expression, and the most Unicode classes or characters beyond ASCII in it.

RE2 limits the size of what it compiles, but not how long it parses.
"""
ASSIGNORS: dict[str, Literal["sticky", "range"]] = {"uniform": "sticky", "range": "range"}

_WIDE_CLASS = re.compile(r"\\[pP]|\\x\{|[^\x00-\x7f]")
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
    epoch: int = 0
    """The member's latest epoch that this gateway has seen."""
    owned: list[TopicPartitions] | None = None
    """The partitions that the member has last reported as its own; None if it was sent another assignment since."""
    matches: dict[str, bool] = {}
    """Whether the topics that were known last match the expression."""
    size: int = 0
    """About how many bytes it took in memory at its last heartbeat."""

    async def topics(self, known: Mapping[str, object]) -> list[str]:
        """The subscribed topics, with those of the known ones that match. Raises `KafkaError`."""
        if self.regex:
            before, match = self.matches, _compile(self.regex).fullmatch
            self.matches = {name: before[name] if name in before else bool(match(name)) async for name in paced(known)}
        return sorted({*self.names, *filter(self.matches.get, self.matches)}) or [NO_TOPICS]


class Subscriptions:
    """The subscriptions by user, group and member."""

    def __init__(self) -> None:
        self._members: dict[tuple[str, str, str], Subscription] = {}
        self._size = 0

    def can_complete(self, key: tuple[str, str, str], beat: Message) -> bool:
        """Whether a heartbeat has all fields, or this gateway knows the others."""
        if beat.member_epoch == 0 or beat.rebalance_timeout_ms >= 0:  # only a heartbeat with all fields has the timeout
            return True
        found = self._members.get(key)
        # A later epoch is from another gateway, where the member may have changed its subscription.
        return found is not None and beat.member_epoch <= found.epoch

    def update(self, key: tuple[str, str, str], beat: Message, now: float) -> Subscription:
        """A member's subscription after a heartbeat that it `can_complete`. Raises `KafkaError`."""
        found = self._members.get(key)
        self.forget(key)
        if found is None or beat.member_epoch == 0 or beat.member_epoch > found.epoch:
            found = Subscription()
        if beat.server_assignor not in (None, *ASSIGNORS):
            raise KafkaError(Code.UNSUPPORTED_ASSIGNOR, f"group.remote.assignor is {' or '.join(ASSIGNORS)}")
        names = beat.subscribed_topic_names
        texts = (*(names or ()), beat.instance_id or "", beat.rack_id or "")
        if sum(map(len, texts)) + len(texts) > HEARTBEAT_MAX:
            raise KafkaError(Code.INVALID_REQUEST, "the subscription is too large")
        _check_regex(beat.subscribed_topic_regex or "")
        changes = {
            "epoch": max(found.epoch, beat.member_epoch),
            "matches": None if beat.subscribed_topic_regex in (None, found.regex) else {},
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
        found.size = _size_of(key, found)
        self._expire(now)
        if self._size + found.size > BYTES_MAX:
            raise KafkaError(Code.GROUP_MAX_SIZE_REACHED, "the subscriptions of all members fill the gateway's limit")
        self._members[key] = found
        self._size += found.size
        return found

    def on_reply(
        self, key: tuple[str, str, str], owned: list[TopicPartitions] | None, reply: GroupHeartbeatReply
    ) -> None:
        """Keeps a member's epoch, and what it owns, to be repeated in its next heartbeats.

        zbroker may give and revoke a partition between two heartbeats, and then waits for its release. The member sees
        no change, and would never report one.
        """
        if (found := self._members.get(key)) is not None:
            found.epoch = reply.member_epoch
            found.owned = owned if reply.assignment is None or _flat(reply.assignment) == _flat(owned or []) else None

    def forget(self, key: tuple[str, str, str]) -> None:
        """A member has left, or was refused."""
        if (found := self._members.pop(key, None)) is not None:
            self._size -= found.size

    def _expire(self, now: float) -> None:
        while self._members:
            key, oldest = next(iter(self._members.items()))
            if len(self._members) < MEMBERS_MAX and now - oldest.heard_at <= SESSION_TIMEOUT:
                return
            self.forget(key)


def _size_of(key: tuple[str, str, str], found: Subscription) -> int:
    texts = (*key, found.regex, found.instance_id or "", found.rack or "", *found.names)
    items = len(texts) + len(found.matches) + sum(2 + len(topic.partitions) for topic in found.owned or ())
    return sum(map(len, texts)) + ITEM_BYTES * items


def _flat(topics: list[TopicPartitions]) -> set[tuple[str, int]]:
    return {(topic.topic_id, number) for topic in topics for number in topic.partitions}


def _check_regex(regex: str) -> None:
    if len(regex) > REGEX_MAX or len(_WIDE_CLASS.findall(regex)) > WIDE_CLASSES_MAX:
        raise KafkaError(
            Code.INVALID_REGULAR_EXPRESSION,
            f"an expression has at most {REGEX_MAX} characters, and {WIDE_CLASSES_MAX} characters or classes of "
            "Unicode; the names of topics are ASCII",
        )


def _compile(regex: str) -> Any:
    """RE2 has Kafka's syntax, and no expression makes it take exponential time. It caches what it has compiled."""
    try:
        return re2.compile(regex, _OPTIONS)
    except re2.error as error:
        raise KafkaError(
            Code.INVALID_REGULAR_EXPRESSION, f"{regex!r} is not a valid RE2 regular expression: {error}"
        ) from None
