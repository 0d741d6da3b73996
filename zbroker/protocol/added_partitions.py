"""Tells from a committed offset which partitions were added after its group began to read the topic. Pure.

A group that starts at the end of a topic skips what was there before. But all records of a partition that was added
later are new to it, even if no member was running when they arrived, so it has to read that partition from its start.
The coordinator therefore stores the topic's partition count at the group's first commit, and reports it as
`first_added`. If that is 3, the partitions from number 3 on were added.

The count may instead be a *mark*, a text in the offset's metadata. The plain port writes it, and offsets from before
feature level 10 have nothing else.
"""

from __future__ import annotations

import re
from typing import Protocol

_PREFIX = "plain: whole from partition "
_MARK = re.compile(_PREFIX + "([0-9]{1,5})")


class Committed(Protocol):
    """A committed offset, as it is stored or sent."""

    @property
    def first_added(self) -> int: ...

    @property
    def metadata(self) -> str: ...


def first_added_of(offset: Committed) -> int:
    """Returns the first added partition of an offset's topic, or 0 if the offset does not say."""
    return offset.first_added or parse_mark(offset.metadata)


def format_mark(first_added: int) -> str:
    """Returns the metadata which say that the partitions from this number on were added."""
    return f"{_PREFIX}{first_added}"


def parse_mark(metadata: str) -> int:
    """Returns the number in a mark, or 0 if the metadata are something else."""
    found = _MARK.fullmatch(metadata)
    return int(found[1]) if found else 0
