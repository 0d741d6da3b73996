"""Aggregates over a left or as-of join equal SQL in any order of arrival, through crashes and ends of the input."""

import random

import pytest
from streams.apps import late_count
from streams.join_programs import JoinProgram
from streams.sql_programs import play

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("how", ["left", "asof"])]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    """Lets a few records fill several blocks, and make sets large."""
    monkeypatch.setattr("zbroker.streams.operators.blocks.BLOCK_BYTES", 600)
    monkeypatch.setattr("zbroker.streams.aggregates.SMALL_SET_MAX", 2)


def run(program, records, rng):
    test = program.app.simulate(partitions=rng.choice([1, 2]))
    play(test, program, records, rng)
    test.finish()
    return test


@pytest.mark.parametrize("seed", range(30))
def test_aggregates_of_pairs_equal_sql_in_any_order(seed, how, monkeypatch):
    rng = random.Random(seed)
    if rng.random() < 0.5:  # corrections then take several transactions
        monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", 3)
    program = JoinProgram(rng, how)
    records = program.random_records()
    with run(program, records, rng) as test:
        assert program.found(test) == program.expected(records), program.steps
        assert [line for line in test.warnings if "leaves out" not in line] == []


@pytest.mark.parametrize("seed", range(15))
def test_with_a_small_history_pairs_are_right_or_reported_and_no_record_counts_twice(seed, how, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", rng.choice([2, 100]))
    program = JoinProgram(rng, how, depth=1, keys=["own", "site", "all"], history=rng.choice([0, 3000, 20_000]))
    records = program.random_records()
    with run(program, records, rng) as test:
        found, expected = program.found(test), program.expected(records)
        assert found == expected or late_count(test), program.steps
        if "filter" not in program.steps and "total" in program.steps[-1]:
            assert all(row["n"] <= expected[place]["n"] for place, row in found.items()), program.steps
