"""Decides what an erasure in an input means for a task. Pure. `forgetting` acts on it.

=================================================================== =====================================
the task                                                            on an erasure
=================================================================== =====================================
has neither state nor outputs, or has processed no record in reach  goes on
keeps state and results by the record's key, which is erased whole  forgets the key, and goes on
keeps them by key, and has nothing of the erased keys               goes on
any other                                                           has an `Obstacle`
=================================================================== =====================================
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
    """Returns whether that is so for all that a task has done. Earlier versions did not note the keys of `Out`."""
    if progress.keeps_keys is None and any(isinstance(one.step.operator, ProcessFunction) for one in stage.steps):
        return False
    return progress.keeps_keys is not False and keeps_keys(stage)


def keeps_nothing(stage: Stage) -> bool:
    """Returns whether nothing that a pipeline has made outlasts its run."""
    return stage.pipeline.is_temporary or not (stage.has_state or stage.outputs)


def has_alarm(app: Iterable[Pipeline]) -> bool:
    """Returns whether an app has an alarm. It then never stops for an erasure, since a silent alarm is worse."""
    return any(step.is_alarm for pipeline in app for step in pipeline.steps)


def stopping_erasures(stage: Stage, progress: Progress, unreadable: Collection[str]) -> str:
    """Returns `Followed.stops` for a task of an app that stops at an obstacle, given the outputs it may not read."""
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

    A restore may have left out the erasure that the task has applied last. Those that it has carried over are older.
    """
    pending = pending_erasures(APP, topic.erasures, position.erasure)
    if pending is None:
        pending = pending_erasures(APP, [one for one in topic.erasures if one.made_in is None], "")
    return pending or []


def last_loss(topic: Topic) -> str:
    """Returns `Position.last_loss` for a task that has applied all of a topic's erasures."""
    return next((one.id for one in reversed(topic.erasures) if concerns(APP, one)), "")


def undone(positions: Iterable[Position], topic: Topic) -> list[Erasure]:
    """Returns stand-ins for the erasures that a task has followed, and that a restore has left out of their topic."""
    ids = {one.last_loss for one in positions if one.offset > one.first}
    return [Erasure(one, ()) for one in sorted(ids) if one and erasures_after(topic.erasures, one) is None]


def next_compaction(position: Position, pending: Iterable[Erasure]) -> int:
    """Returns `Position.compact_at` after some erasures. A view or an app has its table compacted for an erased key."""
    ends = [Rule(erasure, position.partition).end for erasure in pending if erasure.is_compaction]
    end = max([position.compact_at, *ends])
    return end if position.has_deletions or end > position.offset else 0


def may_have_processed(position: Position, erasure: Erasure) -> bool:
    """Returns whether a task may have taken an erased record. These cannot be read, so only bounds can tell."""
    if max([position.offset, *(one.read for one in position.earlier.values())]) <= position.first:
        return False
    rule = Rule(erasure, position.partition)
    is_restored = bool(position.earlier) or erasure.made_in is not None  # offsets may have been used twice
    oldest, newest = position.times or (rule.since, rule.since)
    is_in_period = oldest < rule.until and newest >= rule.since
    return not erasure.is_compaction and is_in_period and (is_restored or position.first < rule.end)


def first_spared(position: Position, erasure: Erasure) -> int:
    """Returns the offset from which a task may have processed later records of an erased key; -1 if that is unknown."""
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
    """Returns the obstacles of the erasures, among some in order, that follow all that the user has accepted."""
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
    """Returns what the app's group says of one task's position."""
    unfollowed = progress.unfollowed.get(position.topic)
    return Followed(
        APP, app, position.erasure, obstacle=unfollowed.sentence if unfollowed else "", stops=progress.stops
    )


def least_followed(readers: Collection[Followed], erasures: Sequence[Erasure]) -> Followed:
    """Returns what the app's group says of a partition that several tasks read."""
    # Workers must agree on a tie, or each would commit its own choice again and again.
    slowest = max(readers, key=lambda one: (len(pending_erasures(APP, erasures, one.erasure) or ()), one.erasure))
    stops = max((one.stops for one in readers), key=lambda stops: (stops == ALWAYS, stops))
    return Followed(APP, slowest.name, slowest.erasure, obstacle=max(one.obstacle for one in readers), stops=stops)
