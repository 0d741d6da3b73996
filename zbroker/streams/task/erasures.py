"""Decides what an erasure in an input topic means for a task. It does no I/O; `forgetting` acts on the decisions.

An *erasure* removes records from a topic for good: all records of some keys, or only those of some period. A task
*follows* an erasure by removing what it has made of these records from its state and results. It cannot subtract single
records from an aggregate. It can only delete all that it keeps under a key. That is enough if the erasure covers the
whole key, and if the program *keeps keys*: all its state and results are under the key of the records that they come
from.

========================================================================= =============================
the task                                                                  on an erasure
========================================================================= =============================
has neither state nor outputs, or cannot have processed an erased record  goes on
keeps keys, and the erasure covers whole keys                             forgets the keys, and goes on
keeps keys, and has nothing of the erased keys                            goes on
any other                                                                 has an `Obstacle`
========================================================================= =============================

For example, a count for each customer can forget a customer. A count for each country, behind `.key()`, cannot. Such an
obstacle normally stops the task, until the user computes the results again or accepts them.

Each input position stores the id of the last erasure that the task has followed. The app reports that id in its
consumer group (`Followed`), so that the cluster can show which copies of a topic still have erased data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from zbroker.base.text import command_line
from zbroker.protocol.copies import ALWAYS, APP, EXCEPT_KEYS, concerns, pending_erasures
from zbroker.protocol.erasures import Rule, erasures_after
from zbroker.protocol.messages import OUTCOME_ERROR_MAX, Erasure, Followed, Topic
from zbroker.streams.operators.process import ProcessFunction
from zbroker.streams.task.progress import Position, Progress, Unfollowed
from zbroker.streams.topology import Pipeline, Stage

CANNOT_SUBTRACT = "it cannot take some of a key's records back"
UNDONE = "the topic has got them back since it followed that erasure"


class Obstacle(NamedTuple):
    """Why a task cannot follow an erasure.

    Attributes:
        stops: False if the results are right, and the erased key only stays on a disk.
        lacks_right: whether the cause names a right that mends it. `--afresh` would need that right too.
    """

    erasure: Erasure
    cause: str
    stops: bool = True
    lacks_right: bool = False


def keeps_keys(stage: Stage) -> bool:
    """Returns whether all state and results of a program are under the keys of the records that they come from."""
    has_one_input = len(stage.pipeline.stages) == len(stage.inputs) == 1
    return has_one_input and all(planned.step.operator.key_rows() is not None for planned in stage.steps)


def has_kept_keys(stage: Stage, progress: Progress) -> bool:
    """Returns whether `keeps_keys` holds for all that a task has done so far.

    A function with state can give a result another key. Earlier versions did not store whether that had happened.
    """
    if progress.keeps_keys is None and any(isinstance(one.step.operator, ProcessFunction) for one in stage.steps):
        return False
    return progress.keeps_keys is not False and keeps_keys(stage)


def keeps_nothing(stage: Stage) -> bool:
    """Returns whether a stage leaves no state and no result behind, so that it has nothing to forget."""
    return stage.pipeline.is_temporary or not (stage.has_state or stage.outputs)


def has_alarm(app: Iterable[Pipeline]) -> bool:
    """Returns whether an app has an alarm. It then never stops for an erasure, since a silent alarm is worse."""
    return any(step.is_alarm for pipeline in app for step in pipeline.steps)


def stopping_erasures(stage: Stage, progress: Progress, unreadable: Collection[str]) -> str:
    """Returns which erasures would stop a task, as a value of `Followed.stops`.

    Args:
        unreadable: the outputs that the app may not read. It cannot search them for its results.
    """
    if keeps_nothing(stage):
        return ""
    return EXCEPT_KEYS if has_kept_keys(stage, progress) and not unreadable else ALWAYS


def is_behind(progress: Progress, topics: Mapping[str, Topic]) -> bool:
    """Returns whether any of some topics has an erasure that a task has yet to look at, or to pass on."""
    return any(
        one.needs_compaction or pending_erasures(APP, topics[one.topic].erasures, one.erasure)
        for one in progress.positions.values()
        if one.topic in topics and topics[one.topic].topic_id == one.topic_id
    )


def unapplied(position: Position, topic: Topic) -> list[Erasure]:
    """Returns the erasures that a task has to look at.

    After a restore, the topic may lack the erasure that the task has applied last. The erasures that came with the
    backup (`made_in`) are then older than that one, so only those made since the restore are returned.
    """
    pending = pending_erasures(APP, topic.erasures, position.erasure)
    if pending is None:
        pending = pending_erasures(APP, [one for one in topic.erasures if one.made_in is None], "")
    return pending or []


def last_loss(topic: Topic) -> str:
    """Returns `Position.last_loss` for a task that has applied all of a topic's erasures."""
    return next((one.id for one in reversed(topic.erasures) if concerns(APP, one)), "")


def undone(positions: Iterable[Position], topic: Topic) -> list[Erasure]:
    """Returns stand-ins for the erasures that a task has followed, and that a restore has left out of their topic.

    The topic has the erased records again, but the task's results lack them.
    """
    ids = {one.last_loss for one in positions if one.offset > one.first}
    return [Erasure(one, ()) for one in sorted(ids) if one and erasures_after(topic.erasures, one) is None]


def next_compaction(position: Position, pending: Iterable[Erasure]) -> int:
    """Returns `Position.compact_at` after some erasures.

    If the input is the table of a view or another app, that writer erases a key by a tombstone and a forced compaction.
    The task has to do the same to its own topics, once it has read up to that compaction's end.
    """
    ends = [Rule(erasure, position.partition).end for erasure in pending if erasure.is_compaction]
    end = max([position.compact_at, *ends])
    return end if position.has_deletions or end > position.offset else 0


def may_have_processed(position: Position, erasure: Erasure) -> bool:
    """Returns whether a task may have processed a record that an erasure has removed.

    Erased records cannot be read any more, so this compares only the ranges of offsets and timestamps.
    """
    if max([position.offset, *(one.read for one in position.earlier.values())]) <= position.first:
        return False
    rule = Rule(erasure, position.partition)
    is_restored = bool(position.earlier) or erasure.made_in is not None  # offsets may have been used twice
    oldest, newest = position.times or (rule.since, rule.since)
    is_in_period = oldest < rule.until and newest >= rule.since
    return not erasure.is_compaction and is_in_period and (is_restored or position.first < rule.end)


def first_spared(position: Position, erasure: Erasure) -> int:
    """Returns the offset from which an erasure has left its keys' records in place; -1 if that is unknown."""
    rule = Rule(erasure, position.partition)
    return -1 if erasure.made_in is not None or position.epoch > rule.epoch else max(position.first, rule.end)


def why_not_by_key(stage: Stage, erasure: Erasure) -> str:
    """Returns the cause for a task that does not even search for an erasure's keys."""
    if not erasure.is_whole_keys:
        return CANNOT_SUBTRACT
    if keeps_keys(stage):
        return "its results may have other keys than their records"
    return "it cannot forget a key that has passed a new key, a merge, a join, a data frame or an alarm"


def unaccepted(obstacles: Iterable[Obstacle], erasures: Sequence[Erasure], accepted: Collection[str]) -> list[Obstacle]:
    """Returns the obstacles that the user has not accepted with `zbroker app skip`, in the order of their erasures.

    Args:
        erasures: the erasures of all obstacles, the oldest first.
        accepted: the ids of accepted erasures. Accepting an erasure accepts all earlier ones too.
    """
    order = {erasure.id: number for number, erasure in enumerate(erasures)}
    last = max((order[one] for one in accepted if one in order), default=-1)
    return sorted((one for one in obstacles if order[one.erasure.id] > last), key=lambda one: order[one.erasure.id])


def describe_obstacles(stage: Stage, topic: str, obstacles: Sequence[Obstacle]) -> Unfollowed:
    """Returns what a task stores of some obstacles, which are in the order of their erasures."""
    worst = max(obstacles, key=lambda one: one.stops)
    skip = command_line("app skip", stage.pipeline.app)
    if worst.stops:
        way = "Give its user that right" if worst.lacks_right else "Run the app with --afresh"
        advice = f"{way}, or accept the present results with `{skip}`, and start it again"
        sentence = f"pipeline {stage.pipeline.name} may have processed records that were erased from {topic}"
    else:
        way = "Erase the key there too" if worst.lacks_right else "When it is gone"
        advice = f"{way}, run `{skip}`, and start the app again"
        sentence = f"pipeline {stage.pipeline.name} has forgotten a key that was erased from {topic}"
    cause = f"{sentence}, and {worst.cause}"[: OUTCOME_ERROR_MAX - len(advice) - 2]
    return Unfollowed(obstacles[-1].erasure.id, f"{cause}. {advice}", worst.stops)


def followed_at(app: str, progress: Progress, position: Position) -> Followed:
    """Returns how far one task has followed an input's erasures, for the app's consumer group."""
    unfollowed = progress.unfollowed.get(position.topic)
    return Followed(
        APP, app, position.erasure, obstacle=unfollowed.sentence if unfollowed else "", stops=progress.stops
    )


def least_followed(readers: Collection[Followed], erasures: Sequence[Erasure]) -> Followed:
    """Returns the same for a partition that several tasks read. The task that is furthest behind counts."""
    # Workers must agree on a tie, or each would commit its own choice again and again.
    slowest = max(readers, key=lambda one: (len(pending_erasures(APP, erasures, one.erasure) or ()), one.erasure))
    stops = max((one.stops for one in readers), key=lambda stops: (stops == ALWAYS, stops))
    return Followed(APP, slowest.name, slowest.erasure, obstacle=max(one.obstacle for one in readers), stops=stops)
