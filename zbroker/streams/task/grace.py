"""Lets a program raise the `grace` of a window or a join without discarding its state.

`grace` is how long a window stays open after its end. The keys of the stored state contain the time at which each
window closes, which includes the grace. So an operator has to keep the grace with which its state began. To get the
effect of a longer grace, the operator's watermark is held back by the difference, which this module computes.

For example, the state began with `grace=1m`, and the program now says `grace=5m`. The window that ends at 12:00 is
still stored as closing at 12:01. Its operator sees the watermark 4 minutes late, so the window closes at 12:05. A
watermark never falls, so a window that has closed stays closed. A shorter grace than the first is refused.

The first grace is taken from the stored *fingerprint*: a text with the stage's inputs, and then a description of each
step with state, separated by ` | `.
"""

from __future__ import annotations

import re

from zbroker.base.units import parse_duration
from zbroker.streams.task.progress import unmarked
from zbroker.streams.topology import Stage

_GRACE = re.compile(r"(?:, )?\bgrace=(\w+)(?=[,)])")


def added_grace(stage: Stage, stored: str) -> dict[bytes, int] | None:
    """Returns by how many ms the grace of each step has grown since a stored fingerprint, by the step's prefix.

    Returns None if a grace has shrunk, or if the stage has changed in any other way. The state cannot be used then.
    """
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
