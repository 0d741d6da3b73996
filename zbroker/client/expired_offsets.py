"""The warnings that a group's offsets have expired or were deleted, for consumers and for the gateway."""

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


def describe_deletion(group: str, topic: str) -> str:
    """Returns a sentence that says that a group skips records of a topic that may have been recreated."""
    reset = command_line("group reset", group, topic=topic, to="earliest", yes=True)
    return (
        f"group {group} had offsets in a topic that was deleted, and now skips the earlier records of {topic}; to read "
        f"them, stop the group's consumers and run `{reset}`"
    )
