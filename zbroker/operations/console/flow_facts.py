"""Defines the facts about the cluster from which the console's page "Flow" is drawn.

That page shows which programs write and read which topics. `flow_reader` polls the facts, and `flow` builds the graph
from them without any I/O. A view's *pause* is its `--every`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from zbroker.client.records import Finding, GroupDescription, QueueDescription, ServiceDescription, TopicDescription
from zbroker.operations.console.progress import Ends, Writer


class Position(NamedTuple):
    """The offset of the next record that a reader has to finish."""

    topic: str
    topic_id: str
    partition: int
    offset: int


class PipelineFacts(NamedTuple):
    """The topics that a pipeline reads and writes."""

    name: str
    inputs: Sequence[str]
    outputs: Sequence[str]


class AppFacts(NamedTuple):
    """What an app's tasks have committed. `error` is empty unless it has stopped a task."""

    pipelines: Sequence[PipelineFacts] = ()
    error: str = ""


class Facts(msgspec.Struct, frozen=True):
    """All that is drawn, as far as the visitor's key may see it.

    Attributes:
        earlier_ends: where the partitions ended at least `BEHIND_S` ago. Empty until that is known.
        ends_before_pauses: by the seconds of a view's pause, where they ended that much earlier still.
        waited_s: for how long the records at some of `Flow.overdue` have been in their topics.
        is_whole: whether the key may see everything, and all nodes and coordinators have answered. Only then is it a
            fact that something is missing.
    """

    topics: Sequence[TopicDescription] = ()
    writers: Sequence[Writer] = ()
    groups: Sequence[GroupDescription] = ()
    apps: Mapping[str, AppFacts] = {}
    queues: Sequence[QueueDescription] = ()
    findings: Sequence[Finding] = ()
    earlier_ends: Ends = {}
    ends_before_pauses: Mapping[float, Ends] = {}
    is_whole: bool = False
    services: Sequence[ServiceDescription] = ()
    waited_s: Mapping[Position, float] = {}
