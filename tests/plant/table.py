"""Writes the outcomes that the parts expect into docs/reference/guarantees.md.

PYTHONPATH=tests python -m plant.table
"""

from __future__ import annotations

import re
from pathlib import Path

from plant.outcomes import GOES_ON, NOT_RELEASED, Event, Promise
from plant.plant import PARTS

PAGE = Path(__file__).parents[2] / "docs/reference/guarantees.md"
PLACE = re.compile(r"(<!-- written by tests/plant/table.py -->\n).*?(<!-- end -->)", re.DOTALL)
PROMISES = {
    Promise.EXACTLY_ONCE: "exactly once",
    Promise.AT_LEAST_ONCE: "at least once",
    Promise.AT_MOST_ONCE: "at most once",
    Promise.NONE: "none",
}


def verdict(outcome):
    if outcome == NOT_RELEASED:
        return "new"
    if outcome.remedy is not None:
        return "stops"
    if outcome.says:
        return "warns"
    return "lacks"


def render():
    """Returns the table, and a numbered list of its notes."""
    numbers = {}

    def cell(outcome):
        if outcome == GOES_ON:
            return "✓"
        number = numbers.setdefault(outcome.note, len(numbers) + 1)
        return f"{verdict(outcome)}&nbsp;{number}"

    header = ["part", "in hand", *(event.value for event in Event)]
    parts = sorted(PARTS, key=lambda part: part.title.startswith("bridge"))
    rows = [[part.title, PROMISES[part.promise], *(cell(part.outcome(event)) for event in Event)] for part in parts]
    lines = ["| " + " | ".join(row) + " |" for row in (header, ["---"] * len(header), *rows)]
    notes = [f"{number}. {note}" for note, number in numbers.items()]
    return "\n".join(["", *lines, "", *notes, "", ""])


def updated(page):
    assert PLACE.search(page), f"{PAGE} has no place for the table"
    return PLACE.sub(lambda found: found[1] + render() + found[2], page)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
