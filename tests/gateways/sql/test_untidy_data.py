"""The port follows the rule for untidy JSON. Its one exception keeps a panel's column of numbers from becoming text."""

import json
import random

import psycopg
import pytest
from data.queries.oracle import OneOf, draw_question, expected_rows, is_same, spelling, value_at, wrong_rows
from data.queries.payloads import fleet
from support.seeds import seeds

NO_READING = ("", "n/a", "na", "nan", "none", "null", "unknown", "unavailable")


@pytest.fixture
def topic(admin):
    return admin.create_topic(f"t{len(admin.topics())}").name


def send(producer, topic, values):
    for value in values:
        producer.send(topic, json.dumps(value), value.get("device", "a"))
    producer.flush()


def as_the_port_sends(expected, values):
    """Returns the rows with one type in each column: numbers if all other cells say "no reading", and else text.

    Args:
        values: those of the field. They decide for a column in which every cell says "no reading".
    """

    def kinds_of(cells):
        return {type(cell) for cell in cells if cell is not None and cell not in NO_READING}

    def column(cells):
        kinds = kinds_of(cells) or kinds_of(values)
        if OneOf in kinds:
            return [OneOf((cell, None)) if cell in NO_READING else cell for cell in cells]
        if kinds and kinds <= {int, float}:
            return [None if cell in NO_READING else cell for cell in cells]
        if len(kinds) == 1 and not any(cell in NO_READING for cell in cells):
            return cells
        return [OneOf((cell, spelling(cell))) if isinstance(cell, dict | list) else spelling(cell) for cell in cells]

    columns = [column(cells) for cells in zip(*expected.values(), strict=True)]
    return {first: tuple(cells[at] for cells in columns) for at, first in enumerate(expected)}


@pytest.mark.parametrize("seed", seeds(60))
def test_a_warm_panel_equals_the_oracle(seed, db, producer, topic):
    chance = random.Random(seed)
    records, paths = fleet(chance)
    half = records[: len(records) // 2]
    paths = [path for path in paths if any(value_at(record, path) is not None for record in half)]
    questions = [draw_question(chance, paths, half, records) for _ in range(4)] if paths else []
    for sent, new in ((half, half), (records, records[len(half) :])):
        send(producer, topic, new)
        for question, path in questions:
            sql = question.replace("V", path).replace("from t", f"from {topic}")
            expected = as_the_port_sends(expected_rows(question, path, sent), [value_at(one, path) for one in sent])
            assert wrong_rows(db.execute(sql).fetchall(), expected, is_same) == {}, sql


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_panel_with_no_reading_among_numbers_still_draws(path, db, producer, topic):
    def shown(expression, *values):
        send(producer, topic, [{"v": value, "o": {"v": value}} for value in values])
        return [cell for (cell,) in db.execute(f"select {expression} from {topic} order by _offset")]

    assert shown(path, 9, 2.5, *NO_READING) == [9, 2.5, *[None] * len(NO_READING)]
    assert shown(f"{path}::varchar") == ["9", "2.5", *NO_READING]
    assert shown(path, "E17") == ["9", "2.5", *NO_READING, "E17"]
    assert shown(f"{path}::double") == [9, 2.5, *[None] * len(NO_READING), None]


@pytest.mark.parametrize(("other", "shown"), [(9, None), ("on", "n/a")])
def test_a_column_without_any_reading_has_the_type_of_the_fields_other_values(other, shown, db, producer, topic):
    send(producer, topic, [{"v": other}, {"v": "n/a"}])
    assert db.execute(f"select last(v order by _offset) from {topic}").fetchall() == [(shown,)]


def test_grafanas_time_filter_reads_a_fields_offsets(db, producer, topic):
    times = ["2026-06-15T11:30:00+02:00", "2026-06-15T09:30:00+02:00", "2026-06-15T09:45:00Z", "never"]
    send(producer, topic, [{"seen": time} for time in times])
    sql = f"select seen from {topic} where seen BETWEEN '2026-06-15T09:00:00Z' AND '2026-06-15T10:00:00Z'"
    assert db.execute(f"{sql} order by _offset").fetchall() == [(times[0],), (times[2],)]


def test_a_prepared_statement_goes_on_after_a_stray_value(db, producer, topic):
    sql = f"select avg(v), max(o.p) from {topic} where v > %s"
    for value, expected in ((1.5, (1.5, 1.5)), ("n/a", (1.5, 1.5)), ("2.5", (2, 2.5))):
        send(producer, topic, [{"v": value, "o": {"p": 2.5 if value == "2.5" else value}}])
        assert db.execute(sql, [0], prepare=True).fetchall() == [expected]


def test_a_query_that_would_end_the_database_is_refused(db, producer, topic):
    send(producer, topic, [{"v": 1.5}, {"v": "n/a"}])
    conditions = " and ".join(f"v <> {number}" for number in range(1500))
    with pytest.raises(psycopg.Error, match="too long for its memory"):
        db.execute(f"select 1 from {topic} where {conditions}")
    assert db.execute(f"select sum(v) from {topic}").fetchall() == [(1.5,)]
