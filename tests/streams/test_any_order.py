"""A window's final row, and each row of a table, equals SQL's GROUP BY over its input, in any order of arrival."""

import random
from itertools import pairwise

import pytest
from streams.apps import late_count
from streams.sql_programs import Program, play, random_records
from streams.table_programs import KNOWN, TableProgram

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    """Lets a few records fill several blocks and leaves, and make sets large."""
    monkeypatch.setattr("zbroker.streams.operators.blocks.BLOCK_BYTES", 600)
    monkeypatch.setattr("zbroker.streams.aggregates.SMALL_SET_MAX", 2)
    monkeypatch.setattr("zbroker.streams.operators.present_rows.LEAF_ROWS_MAX", 1)


def run(program, records, rng):
    test = program.app.simulate(partitions=rng.choice([1, 2]))
    if isinstance(program, TableProgram):
        program.fill_table(test)
    play(test, program, records, rng)
    end_input(test, rng)
    return test


def end_input(test, rng):
    if rng.random() < 0.5:
        test.finish()
    else:
        test.advance("1d")
        test.advance("1d")


@pytest.mark.parametrize("seed", range(120))
def test_rows_equal_sql_in_any_order(seed):
    rng = random.Random(seed)
    program, records = Program(rng), random_records(rng)
    with run(program, records, rng) as test:
        assert program.found(test) == program.expected(records), program.steps
        assert [line for line in test.warnings if "leaves out" not in line] == []


@pytest.mark.parametrize("seed", range(120))
@pytest.mark.usefixtures("flaws_ignored")
def test_a_table_equals_sql_in_any_order(seed):
    rng = random.Random(seed)
    program, records = TableProgram(rng), random_records(rng, count=80, minutes=50)
    with run(program, records, rng) as test:
        assert program.found(test) == program.expected(records), program.steps
        assert [line for line in test.warnings if "match" not in line and "leaves out" not in line] == []


@pytest.mark.parametrize("seed", range(120))
@pytest.mark.usefixtures("flaws_ignored")
def test_a_join_equals_sql_whenever_the_tables_keys_arrive(seed):
    rng = random.Random(seed)
    program, records = TableProgram(rng), random_records(rng, count=80, minutes=50)
    while not any(step.startswith("join") for step in program.steps):
        program = TableProgram(rng)
    ends = sorted(rng.randrange(len(records) * 3 // 2) for _ in KNOWN)
    with program.app.simulate(partitions=rng.choice([1, 2])) as test:
        for key, (first, end) in zip(rng.sample(KNOWN, len(KNOWN)), pairwise([0, *ends]), strict=True):
            play(test, program, records[first:end], rng)
            rng.choice([test.run, test.crash, test.finish])()
            test.send("known", 1, key, run=False)
        play(test, program, records[ends[-1] :], rng)
        end_input(test, rng)
        assert program.found(test) == program.expected(records), program.steps
        assert [line for line in test.warnings if "match" not in line and "leaves out" not in line] == []


@pytest.mark.parametrize("seed", range(120))
@pytest.mark.usefixtures("flaws_ignored")
def test_results_of_a_compacted_topics_rows_equal_sql_over_its_present_rows(seed):
    rng = random.Random(seed)
    program = TableProgram(rng, of_rows=True)
    newest = {}
    with program.app.simulate(partitions=rng.choice([1, 2])) as test:
        test.broker.alter_topic("in", cleanup="compact")
        for _ in range(3):
            *records, last = random_records(rng, count=20)
            changes = [(key, time, rng.choice([value, value, None])) for key, time, value in records] + [last]
            play(test, program, changes, rng)
            program.fill_table(test)  # until the first call, rows wait in their joins
            newest |= {key: (time, value) for key, time, value in changes}
            present = [(key, time, value) for key, (time, value) in newest.items() if value]
            assert program.found(test) == program.expected(present), program.steps
        assert [line for line in test.warnings if "match" not in line and "leaves out" not in line] == []


@pytest.mark.parametrize("seed", range(80))
def test_with_a_tiny_history_ordered_devices_lose_nothing(seed):
    rng = random.Random(seed)
    program, records = Program(rng, keys=["own"], history=rng.choice([0, 1000])), random_records(rng, ordered=True)
    with run(program, records, rng) as test:
        assert program.found(test) == program.expected(records), program.steps
        assert late_count(test) == 0


@pytest.mark.parametrize("seed", range(40))
def test_with_a_tiny_history_each_record_is_counted_or_late(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", rng.choice([2, 100]))
    program = Program(rng, depth=1, overlaps=False, history=rng.choice([0, 500]), late="late")
    records = random_records(rng)
    rng.shuffle(records)
    with run(program, records, rng) as test:
        late = {record.timestamp for record in test.read("late")}
        assert program.found(test) == program.expected([one for one in records if one[1] not in late]), program.steps
        assert late_count(test) == len(late) > 0


@pytest.mark.parametrize("seed", range(60))
def test_with_a_small_history_a_chain_counts_nothing_twice_and_reports_what_it_lacks(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("zbroker.streams.operators.key_clocks.KEYS_KEPT", rng.choice([2, 100]))
    program = Program(rng, keys=["own", "site", "all"], depth=2, history=rng.choice([1000, 4000]))
    records = random_records(rng)
    with run(program, records, rng) as test:
        found, expected = program.found(test), program.expected(records)
        assert found == expected or late_count(test), program.steps
        if "filter" not in program.steps[1:]:  # a filter may pass a result only while it lacks a record
            assert all(row["n"] <= expected[place]["n"] for place, row in found.items()), program.steps
