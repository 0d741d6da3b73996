"""Finds the writers and readers that are affected if a topic is deleted, also through other topics. Pure.

It follows the graph of the page "Flow" (`flow`). Its *parts* are topics and the programs that write or read them, and
its *arrows* lead in the direction in which records move.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence

import msgspec

from zbroker.operations.console.flow import Arrow, Part


class Dependents(msgspec.Struct, frozen=True):
    """The parts that miss a topic if it is deleted.

    Attributes:
        writers: without the programs that are gone.
        indirect: what depends on the readers, the nearest first.
    """

    writers: list[Part]
    readers: list[Part]
    indirect: list[Part]


def dependents_of(topic: str, parts: Sequence[Part], arrows: Sequence[Arrow]) -> Dependents:
    """Follows the arrows of a topic. The way through an app stays within the pipelines that it has entered."""
    start = f"topic:{topic}"
    by_id = {part.id: part for part in parts}
    leaving: dict[str, list[Arrow]] = defaultdict(list)
    for arrow in arrows:
        leaving[arrow.source].append(arrow)
    readers = {arrow.target: by_id[arrow.target] for arrow in leaving[start]}
    waiting = deque(leaving.pop(start))
    reached: dict[str, Part] = {}
    while waiting:
        arrow = waiting.popleft()
        part = reached[arrow.target] = by_id[arrow.target]
        for following in leaving.pop(part.id, []):
            is_on_the_way = part.kind != "app" or _share_a_pipeline(arrow, following)
            (waiting if is_on_the_way else leaving[part.id]).append(following)
    writers = [by_id[arrow.source] for arrow in arrows if arrow.target == start]
    return Dependents(
        [part for part in writers if part.mark != "gone"],
        [*readers.values()],
        [part for part in reached.values() if part.id != start and part.id not in readers],
    )


def _share_a_pipeline(into: Arrow, out: Arrow) -> bool:
    """Returns whether records may pass an app from one arrow to another. They may if the pipelines are not known."""
    return not (into.pipelines and out.pipelines) or not set(into.pipelines).isdisjoint(out.pipelines)
