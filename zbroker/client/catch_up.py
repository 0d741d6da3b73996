"""Estimates when a consumer group will have caught up, from two descriptions of it taken some time apart. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from zbroker.client.records import GroupDescription


class CatchUpEstimate(NamedTuple):
    """How fast a group reads a partition, and when it will have caught up."""

    rate: float
    """Records per second."""
    seconds_left: float | None
    """0 if the group keeps up: its lag is only what came between two commits. None if it never catches up."""


def estimate_catch_up(before: GroupDescription, after: GroupDescription) -> dict[tuple[str, int], CatchUpEstimate]:
    """An estimate for each partition, by topic and number, for which both descriptions have a committed offset.

    The time left depends on how fast the lag shrinks: a partition that grows as fast as it is read is never caught up
    with. But a group that has by now read all that there was before keeps up, whatever has come since.
    """
    if before is after:
        return {}
    earlier = {(one.topic, one.partition): one for one in before.offsets}
    found: dict[tuple[str, int], CatchUpEstimate] = {}
    for now in after.offsets:
        then = earlier.get((now.topic, now.partition))
        if then is None or then.offset is None or then.time is None or then.lag is None:
            continue
        if now.offset is None or now.time is None or now.lag is None:
            continue
        seconds = (now.time - then.time) / 1000
        rate = max(0.0, (now.offset - then.offset) / seconds) if seconds > 0 else 0.0
        shrinks = (then.lag - now.lag) / seconds if seconds > 0 else 0.0
        if now.lag == 0 or now.offset >= then.offset + then.lag:
            left: float | None = 0.0
        else:
            left = now.lag / shrinks if shrinks > 0 else None
        found[now.topic, now.partition] = CatchUpEstimate(rate, left)
    return found
