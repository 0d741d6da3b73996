"""The docs show what the plant's tests expect."""

from __future__ import annotations

from plant import table
from plant.outcomes import GOES_ON, Event
from plant.plant import PARTS


def test_the_guarantees_have_the_table_of_the_expected_outcomes():
    page = table.PAGE.read_text(encoding="utf-8")
    assert page == table.updated(page), "run `PYTHONPATH=tests python -m plant.table`"


def test_every_outcome_but_going_on_has_a_note_and_a_part_that_stops_says_why():
    for outcome in {part.outcome(event) for part in PARTS for event in Event} - {GOES_ON}:
        assert outcome.note
        assert outcome.says or outcome.finding or (outcome.lost and outcome.remedy is None)
