"""Writes the outcomes that the parts expect into docs/reference/after-an-event.md.

PYTHONPATH=tests python -m plant.table
"""

from __future__ import annotations

import re
from pathlib import Path

from plant.outcomes import GOES_ON, Event, Promise
from plant.plant import PARTS

PAGE = Path(__file__).parents[2] / "docs/reference/after-an-event.md"
PLACE = re.compile(r"(<!-- written by tests/plant/table.py -->\n).*?(<!-- end -->)", re.DOTALL)
PROMISES = {
    Promise.EXACTLY_ONCE: "exactly once",
    Promise.AT_LEAST_ONCE: "at least once",
    Promise.AT_MOST_ONCE: "at most once",
    Promise.NONE: "without a guarantee",
}
KILLED = "The part is killed while it handles a message. Senders resend unacknowledged messages."
EVENTS = {
    Event.POWER_CUT: "All nodes and parts are killed, and one node loses the second half of each partition's log. "
    "Either the parts and the damaged node restart first, or the healthy nodes do.",
    Event.READ_ERROR: "After a power cut, all nodes' disks fail to read their partitions for a while.",
    Event.RESTORE: "The nodes are destroyed, and new nodes are [restored](../guides/backup.md#bringing-a-plant-back) "
    "while the parts run.",
    Event.NODE_IMAGE: "One node is restored from an old disk image. It refuses to start, and is "
    "[replaced](../guides/recovery.md#a-data-folder-is-an-older-copy).",
    Event.SITE_IMAGE: "A site with a single node is restored from an old disk image, and its parts start again.",
    Event.ALL_IMAGES: "All nodes are restored from old disk images. The parts keep running, and all but the stream app "
    "sleep until the topics have new records.",
    Event.NEW_TOPIC: "The part's topic is deleted and created again while the part runs.",
    Event.MORE_PARTITIONS: "The part's topic gets more partitions while the part runs.",
    Event.AWAY_10_DAYS: "The part does not run for 10 days, while its input continues to arrive.",
    Event.AWAY_60_DAYS: "The part does not run for 60 days, while its input continues to arrive.",
    Event.CLOCKS_AT_1970: "After a power cut, all nodes and parts start with their clocks in 1970.",
    Event.SLOW_LINK: "Each part has a 1 Mbit/s link, over which its backlog takes longer than its timeouts.",
    Event.SLOW_MACHINE: "Each flush of the nodes takes 1.2 s. Every few seconds, all nodes or all parts stand still "
    "for 1.2 s. Each part has to advance on every partition meanwhile.",
    Event.HUNG_WORKER: "A view's worker stands still while its input continues to arrive, and later goes on.",
    Event.UPGRADE: "The nodes are [upgraded](../guides/upgrading.md) one by one from the last release, and then the "
    "parts. Then the upgrade is finished, and the nodes pack the topics.",
}


def verdict(outcome):
    if outcome.remedy is not None:
        return "stops"
    if outcome.says or outcome.finding:
        return "warns" if outcome.is_warning else "continues"
    return "lacks"


def group_titles(key):
    """Returns the parts' titles by their key, with bridges last, in whatever order their modules were imported."""
    titles = {}
    for part in sorted(PARTS, key=lambda part: (part.title.startswith("bridge"), part.__module__)):
        titles.setdefault(key(part), []).append(part.title)
    return {found: "; ".join(names) for found, names in titles.items()}


def table(header, rows):
    first, *others = ("| " + " | ".join(row) + " |" for row in (header, *rows))
    return "\n".join([first, "|---" * len(header) + "|", *others])


def describe(event):
    """Returns an event's section, with one row for all parts that have the same outcome."""

    def cell(part):
        outcome = part.outcome(event)
        return None if outcome == GOES_ON else f"**{verdict(outcome).capitalize()}.** {outcome.note}"

    rows = [(titles, text) for text, titles in group_titles(cell).items() if text]
    outcomes = table(("part", "outcome"), rows) if rows else "All parts continue."
    return f"## {event.value.capitalize()}\n\n{EVENTS[event]}\n\n{outcomes}"


def render():
    """Returns the section on killed parts, and a section for each event."""
    promises = table(("a message arrives", "part"), group_titles(lambda part: PROMISES[part.promise]).items())
    sections = [f"## A part is killed\n\n{KILLED}\n\n{promises}", *map(describe, Event)]
    return "\n" + "\n\n".join(sections) + "\n\n"


def updated(page):
    assert PLACE.search(page), f"{PAGE} has no place for the table"
    return PLACE.sub(lambda found: found[1] + render() + found[2], page)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
