"""Decides which parts of the page "Flow" are drawn as one box, so that 200 devices take the room of one. Pure.

A *part* is a topic, or a program that writes or reads topics (`flow`). Parts *fold* into a box if more than
`UNFOLDED_MAX` of one kind have the same neighbours. Rates and states do not count, so the boxes stay while those
change.

Each device may have its own writer, topic and group, and then no two topics have the same neighbours. So many parts of
one kind whose names begin with the same word, such as `oven-1` to `oven-200`, form a *family*, and the writers or
groups of a family count as one neighbour. Topics fold first, and then the parts that are connected to the same boxes.
If the picture is still too large, whole kinds of parts are folded.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping

from zbroker.operations.console.flow import Flow, Part

UNFOLDED_MAX = 8
DRAWN_MAX = 500
"""Boxes and lines together. A browser takes too long to lay out more, and nobody could read them."""

_FIRST_WORD = re.compile(r"[^\W\d_]*")


def fold(flow: Flow) -> list[list[str]]:
    """Returns the sorted ids of the parts in each box that has several parts."""
    sources: dict[str, list[str]] = defaultdict(list)
    targets: dict[str, list[str]] = defaultdict(list)
    for source, target in flow.arrows:
        sources[target].append(source)
        targets[source].append(target)
    families = _families(flow.parts.values())

    def as_neighbour(part_id: str) -> Hashable:
        """Each device may have its own writer and its own group."""
        is_device = flow.parts[part_id].kind == "group" or not sources[part_id]
        return families.get(part_id, part_id) if is_device else part_id

    def topic_key(topic: str) -> Hashable:
        writers = sources[topic]
        if topic in families or targets[topic]:  # these say more than writers, which come and go
            writers = [one for one in writers if sources[one]]
        return families.get(topic), frozenset(map(as_neighbour, writers)), frozenset(map(as_neighbour, targets[topic]))

    topics = [part.id for part in flow.parts.values() if part.kind == "topic"]
    topic_boxes = _boxes({topic: topic_key(topic) for topic in topics})
    box_of = {topic: box[0] for box in topic_boxes for topic in box}

    def other_key(part: Part) -> Hashable:
        inputs = frozenset(box_of.get(topic, topic) for topic in sources[part.id])
        outputs = frozenset(box_of.get(topic, topic) for topic in targets[part.id])
        return part.kind, inputs, outputs

    other_boxes = _boxes({part.id: other_key(part) for part in flow.parts.values() if part.kind != "topic"})
    return _within_limit(flow, topic_boxes + other_boxes)


def _within_limit(flow: Flow, boxes: list[list[str]]) -> list[list[str]]:
    """Puts all parts of the kind with the most boxes into one box, until the picture is small enough."""
    while True:
        box_of = {part_id: part_id for part_id in flow.parts} | {part_id: box[0] for box in boxes for part_id in box}
        lines = {(box_of[source], box_of[target]) for source, target in flow.arrows}
        kinds = Counter(flow.parts[box].kind for box in sorted(set(box_of.values())))
        if kinds.total() + len(lines) <= DRAWN_MAX:
            return boxes
        kind = max(kinds, key=kinds.__getitem__)
        boxes = [box for box in boxes if flow.parts[box[0]].kind != kind]
        boxes.append(sorted(part.id for part in flow.parts.values() if part.kind == kind))


def _families(parts: Iterable[Part]) -> dict[str, Hashable]:
    """Returns the kind and the first word of each part that shares both with many parts, by id."""
    words = {part.id: (part.kind, _first_word(part.name)) for part in parts}
    sizes = Counter(words.values())
    return {part_id: word for part_id, word in words.items() if sizes[word] > UNFOLDED_MAX}


def _first_word(name: str) -> str:
    found = _FIRST_WORD.match(name)
    return found[0] if found else ""


def _boxes(keys: Mapping[str, Hashable]) -> list[list[str]]:
    alike: dict[Hashable, list[str]] = defaultdict(list)
    for part_id in sorted(keys):
        alike[keys[part_id]].append(part_id)
    return [box for box in alike.values() if len(box) > UNFOLDED_MAX]
