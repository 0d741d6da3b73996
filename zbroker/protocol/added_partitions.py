"""Which partitions were added after a group began to read a topic. Pure.

All records of such a partition are new to the group, even if no member was running when they arrived. So members that
start at "earliest" or "latest" keep the topic's original partition count in the metadata of the offset of partition 0.
"""

from __future__ import annotations

import re

_PREFIX = "plain: whole from partition "
"""The plain port has stored this text first, and its older versions read no other."""
_MARK = re.compile(_PREFIX + "([0-9]{1,5})")


def format_first_added(partition: int) -> str:
    """Returns the metadata which say that the partitions from this number on are read from their beginning."""
    return f"{_PREFIX}{partition}"


def parse_first_added(metadata: str) -> int | None:
    """Returns the number in an offset's metadata, or None if the metadata are something else."""
    found = _MARK.fullmatch(metadata)
    return int(found[1]) if found else None
