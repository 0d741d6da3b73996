"""A longer `grace` for state that began with a shorter one.

Stored keys have the time at which a window closes, so an operator keeps the grace with which its state began. Its
watermark is held back by the difference. A watermark never falls, so a window that has closed stays closed.
"""

from __future__ import annotations

import re

from zbroker.base.units import parse_duration
from zbroker.streams.task.progress import unmarked
from zbroker.streams.topology import Stage

_GRACE = re.compile(r"(?:, )?\bgrace=(\w+)(?=[,)])")


def added_grace(stage: Stage, stored: str) -> dict[bytes, int] | None:
    """By how many ms the grace of operators has grown, by their prefixes. None if a stored fingerprint does not fit."""
    stored = unmarked(stored)
    if stored == stage.fingerprint:
        return {}
    steps, parts = [planned for planned in reversed(stage.steps) if planned.step.state], stored.split(" | ")[1:]
    if _GRACE.sub("", stored) != _GRACE.sub("", stage.fingerprint) or len(parts) != len(steps):
        return None
    added = {one.prefix: _grace(one.step.state) - _grace(part) for one, part in zip(steps, parts, strict=True)}
    return added if min(added.values(), default=0) >= 0 else None


def _grace(state: str) -> int:
    found = _GRACE.search(state)
    return parse_duration(found[1]) if found else 0
