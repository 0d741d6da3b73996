"""Finds the topics that would make an app's results wrong after `zbroker app reset`, and words the warnings.

A reset discards the app's state and positions, so the app processes its input again. It changes none of the user's
topics, since only the user knows which records are still needed. That leaves two risks:

- The app reads a topic that it also writes. That topic then has both the old and the new results, and they count twice.
  A table is safe, since its new rows replace the old rows.
- An input has lost its oldest records. Totals would be computed without them, and would replace complete results.

This module does no I/O. `admin` collects the `Footprint` of each pipeline.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from zbroker.base.text import command_line
from zbroker.streams.task.edits import WAY_TO_KEEP


class Footprint(msgspec.Struct):
    """The topics of one pipeline. The `expired` inputs have lost records that the pipeline has processed."""

    read: set[str] = set()
    written: set[str] = set()
    expired: set[str] = set()
    has_state: bool = False
    writes_table: bool = False


def describe_risks(footprints: Mapping[str, Footprint], pipeline: str | None) -> list[str]:
    """Returns the warnings before the reset of one pipeline, or of all pipelines."""
    reset = list(footprints.values()) if pipeline is None else [footprints[pipeline]]
    read = {topic for one in footprints.values() for topic in one.read}
    reread = {topic for one in reset if not one.writes_table for topic in one.written & read}
    expired = {topic for one in reset if one.has_state for topic in one.expired}
    readers = "" if pipeline is None else "reset the pipelines that read that topic too, and then "
    twice = [
        f"the app reads its own results in {topic}, so its counts and sums would include them twice. Before the app "
        f"runs again, {readers}run `{command_line('topic delete-records', topic, before='latest')}`"
        for topic in sorted(reread)
    ]
    partial = [
        f"the oldest records of {topic} are gone, so totals and the oldest window would be computed without them, and "
        f"replace whole results; {WAY_TO_KEEP}"
        for topic in sorted(expired - reread)
    ]
    return twice + partial
