"""Defines and reads what a *load*, a run of `produce --once`, leaves in the cluster to store each row only once. Pure.

A load commits a *checkpoint*, which says how many rows of its input are stored, as the offset metadata of a group. It
also puts a *label* with the input's name and a row's number on each record. A restore may bring back rows that the
restored checkpoint does not count, and the next load recognizes these by their labels.
"""

from __future__ import annotations

import msgspec

from zbroker.client.lineage import NO_END, ancestors_of
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import Ancestor, Topic
from zbroker.shared.lag import LOAD_PREFIX

LABEL = "zbroker-once"
"""The header `NAME:ROW`. Rows that are sent together all have the number of the first."""

GROUP_MAX = 255


class _Progress(msgspec.Struct):
    rows: int = 0


def group_of(topic: str, name: str) -> str:
    """Returns the group of an input's checkpoint, which is also the transactional id of its loads."""
    group = f"{LOAD_PREFIX}{topic}:{name}"
    if len(group) > GROUP_MAX:
        raise InvalidRequest(f"the names of the topic and of --once may have {GROUP_MAX - 6} characters together")
    return group


def read_label(text: bytes | None) -> tuple[bytes, int] | None:
    """Returns the input's name and the row of a label; None for any other text.

    >>> read_label(b"a:b.csv:17"), read_label(b"a.csv")
    ((b'a:b.csv', 17), None)
    """
    name, _, row = (text or b"").rpartition(b":")
    return (name, int(row)) if row.isdigit() and len(row) < 20 else None


def uncounted_offsets(topic: Topic, partition: int) -> list[range]:
    """Returns where restores may have brought rows that no checkpoint counts: separate ranges, the newest first.

    >>> restores = Ancestor("a", uncounted=((0, 5),)), Ancestor("b", uncounted=((3, 7),))
    >>> restores += Ancestor("c", uncounted=((8, 8),)), Ancestor("d", uncounted=((9, 12),))
    >>> uncounted_offsets(Topic(name="t", ancestors=restores), 0)
    [range(9, 12), range(0, 7)]
    """
    merged: list[range] = []
    for first, end in sorted(_uncounted_after(ancestor, partition) for ancestor in ancestors_of(topic)):
        if merged and first <= merged[-1].stop:
            merged[-1] = range(merged[-1].start, max(end, merged[-1].stop))
        elif first < end:
            merged.append(range(first, end))
    return merged[::-1]


def _uncounted_after(ancestor: Ancestor, partition: int) -> tuple[int, int]:
    if not ancestor.uncounted:
        return 0, NO_END  # joined copies and a resumed restore bring records beyond its end offsets
    return ancestor.uncounted[partition] if partition < len(ancestor.uncounted) else (0, 0)


def loaded_rows(metadata: str) -> int:
    """Returns how many rows a stored checkpoint has passed; 0 if the text is no checkpoint."""
    try:
        return msgspec.json.decode(metadata, type=_Progress).rows
    except msgspec.DecodeError:
        return 0
