"""Words the warning that a group's offsets have expired, for consumers and for the gateway.

The cluster deletes the offsets of a group that is unused for long. Its next member then begins as in a new group, and
would skip or repeat records without anybody being told.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.base.text import command_line

PARTITIONS_SHOWN = 5


def describe_expiry(group: str, topic: str, partitions: Sequence[int]) -> str:
    """Returns a sentence that says what has expired, what follows from that, and what to do."""
    places = ", ".join(f"{topic}/{number}" for number in partitions[:PARTITIONS_SHOWN])
    if len(partitions) > PARTITIONS_SHOWN:
        places += f" and {len(partitions) - PARTITIONS_SHOWN} more"
    reset = command_line("group reset", group, topic=topic, to="earliest", yes=True)
    return (
        f"the offsets of group {group} in {places} have expired, because the group was unused for too long; a "
        "consumer that keeps no positions of its own begins where a new group would, and may skip or repeat records; "
        f"to read all that the topic still has, stop the group's consumers and run `{reset}`"
    )
