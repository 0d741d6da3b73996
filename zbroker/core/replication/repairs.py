"""Decides which damage replicas can share, which replica has more records, and how much room a repair needs.

A follower is repaired by copying its log again from the damage on. That cannot mend what is damaged at the leader too.
So a follower is in sync if it lacks no more than its leader, and a leader hands over to a follower that lacks less.
Each such change of leader makes the leader's damage smaller, so the changes end.
"""

from __future__ import annotations

from zbroker.core.log.damage import merge_ranges, subtract_ranges
from zbroker.core.log.log import Log
from zbroker.core.replication.follower_progress import FollowerProgress

SPARE_BYTES = 32 << 20
"""The most disk space that a repair leaves free beyond its own need; see `room_to_begin`."""


def confirmed_damage(log: Log) -> list[tuple[int, int]]:
    """Returns the damaged ranges in a log's segments, without records that the disk merely fails to read."""
    unreadable = [(each.base_offset, each.end_offset) for each in log.segments if each.was_unreadable]
    return merge_ranges(subtract_ranges(log.damaged, [*log.read_retries.unreadable, *unreadable]), log.first_offset)


def has_more(follower: FollowerProgress, log: Log) -> bool:
    """Returns whether a follower has records that are damaged in its leader's log, as far as the follower knows."""
    copied = merge_ranges(log.damaged, log.start_offset, follower.written)
    return follower.state == "streaming" and bool(subtract_ranges(copied, follower.damaged))


def has_no_more(follower: FollowerProgress | None, log: Log) -> bool:
    """Returns whether a follower is known to lack all records that are damaged in its leader's log."""
    if follower is None or follower.state != "streaming":
        return False
    return not subtract_ranges(merge_ranges(log.damaged, log.start_offset), follower.damaged)


def bytes_for_repair(log: Log, offset: int, *, has_kept_tail: bool) -> int:
    """Returns the disk space that it takes at most to copy a log again from an offset on.

    A repair first saves what it cuts off as a *kept tail*, in case the leader cannot deliver it. That copy has the
    first segment unpacked, and the others as they are stored. The log itself has one of its packed segments unpacked
    at a time.
    """
    segments = [each for each in log.segments if each.end_offset > offset]
    unpacked = max((each.size for each in segments if each.packed_size), default=0)
    if has_kept_tail or not segments:
        return unpacked
    return unpacked + segments[0].size + sum(each.packed_size or each.size for each in segments[1:])


def room_to_begin(needed: int, reserved: int) -> int:
    """Returns the free space with which a repair may begin, beside the space that other repairs have reserved.

    It leaves as much as it takes, up to `SPARE_BYTES`, for other topics and for its own copy in `cut_off`.
    """
    return needed + min(needed, SPARE_BYTES) + reserved if needed else 0
