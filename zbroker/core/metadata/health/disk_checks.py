"""Finds a node's disk that is full or soon will be, and names the topics that fill it and a command to free space.

A nearly full disk is shared out, so that one flooding topic does not stop the others: each topic may grow only by its
*share* of the remaining space (`DiskShare`). A topic that has used up its share is reported like a full disk. The table
in `checks` makes these problems findings.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from zbroker.core.metadata.health.node_checks import NodeFacts, TopicSpace
from zbroker.core.metadata.health.problem import Problem

ENOUGH_FREE = 32 << 20
"""Bytes with which no write fails for want of room."""
TOPICS_NAMED = 3
REFUSED_NAMED = 20
_HOUR_MS = 3_600_000


def disk_full(facts: NodeFacts) -> Iterator[Problem]:
    """Finds a full disk, or else the topics that have used up their shares of it."""
    if facts.disk_full:
        yield _with_remedy(
            facts.node,
            f"the disk of {facts.node} is full: it takes no records until there is room. {_name_topics(facts)}",
            facts.disk_topics,
        )
        return
    for topic in facts.disk_refused[:REFUSED_NAMED]:
        yield _with_remedy(
            f"{topic}@{facts.node}",
            f"{facts.node} takes no records of {topic}, because its disk is nearly full, and the topic has used up its "
            "share of the rest. Other topics go on",
            sorted(facts.disk_topics, key=lambda each: each.name != topic),
        )


def disk_filling(facts: NodeFacts) -> Iterator[Problem]:
    """Finds a disk that is going to be full, or that has so little room that the next new file may fail."""
    if facts.disk_free is None or facts.disk_full:
        return
    topics = facts.disk_topics
    if facts.disk_full_in is not None:
        outlook = f"is full in about {_format_time(facts.disk_full_in)} at the present rate"
        topics = sorted(topics, key=lambda topic: -topic.last_hour)  # the flood, and not the years of other records
    elif facts.disk_free < ENOUGH_FREE:
        outlook = "may refuse records at any moment"
    elif facts.disk_lasts_for is not None:
        outlook = f"is full in about {_format_time(facts.disk_lasts_for)} at the rate of the last 30 days"
    else:
        return
    sentence = f"the disk of {facts.node} has {facts.disk_free >> 20:,} MiB left, and {outlook}. {_name_topics(facts)}"
    yield _with_remedy(facts.node, sentence, topics)


def _name_topics(facts: NodeFacts) -> str:
    """Returns sentences that name the largest and the fastest topics."""
    topics = facts.disk_topics
    text = f"Records take {sum(topic.size for topic in topics) >> 20:,} MiB of it"
    if largest := _name_most({topic.name: topic.size for topic in topics}):
        text += f". The largest topics: {largest}"
    is_slow = facts.disk_full_in is None and facts.disk_lasts_for is not None
    if fastest := _name_most({topic.name: topic.last_month if is_slow else topic.last_hour for topic in topics}):
        text += f". The fastest in the last {'30 days' if is_slow else 'hour'}: {fastest}"
    return text


def _name_most(sizes: dict[str, int]) -> str:
    most = sorted(sizes, key=lambda name: -sizes[name])[:TOPICS_NAMED]
    return ", ".join(f"{name} ({sizes[name] >> 20:,} MiB)" for name in most if sizes[name] >> 20)


def _with_remedy(subject: str, sentence: str, topics: Sequence[TopicSpace]) -> Problem:
    """Returns a problem with the command of the first topic that has one."""
    for topic in topics:
        if topic.command:
            remedy = f"Free other space, or delete records of {topic.name}, even unread ones"
            return Problem(subject, f"{sentence}. {remedy}", topic.command)
    return Problem(subject, f"{sentence}. Find out what else is written there, or delete a topic")


def _format_time(ms: int) -> str:
    hours = ms / _HOUR_MS
    if hours >= 48:
        return f"{hours / 24:.0f} days"
    return f"{hours:.0f} hours" if hours >= 2 else f"{max(2, round(60 * hours))} minutes"
