"""Queries over untidy payloads follow the rule. No row depends on other keys, the order or the period."""

from __future__ import annotations

import json
import random
from datetime import UTC, datetime

import duckdb
import pytest
from data.queries.oracle import QUESTIONS, Undecided, draw_question, expected_rows, is_same, spelling, wrong_rows
from data.queries.payloads import CLOCKS_GO_BACK, PATHS, fleet, home_assistant, zigbee2mqtt
from data.queries.sent_json import Topics
from support.patience import PATIENCE
from support.seeds import seeds

from zbroker import InvalidRequest, Producer

DAY = 86_400_000
MARCH_3 = 1_772_496_000_000

EXPRESSIONS = [
    *("V", "V // 2", "V % 2", "V / 2", "V - 1", "V * 1.5", "abs(V)", "round(V)", "round(V, 1)", "V::decimal(38, 2)"),
    *("V::varchar", "'size ' || V", "concat(V, '!')", "upper(V)", "V like '%1'", "V[1]", "try_cast(V as integer)"),
    *("V = 21", "V = '21'", "V = 'ON'", "V < 50", "V > '50'", "V between 1 and 50", "V in (9, 21.5)", "V = true"),
    *("coalesce(V, 0)", "coalesce(V, 'none')", "nullif(V, 9)", "greatest(V, 10)", "if(n % 2 = 0, V, null)"),
    *("case V when 9 then 'nine' else 'other' end", "to_json(V)", "json_object('v', V)", "[V]", "{'v': V}", "not V"),
]
AGGREGATES = [
    *("min(V)", "max(V)", "sum(V)", "avg(V)", "median(V)", "stddev_pop(V)", "count(distinct V)", "sum(V) // 2"),
    *("list(V order by n)", "list(n order by V, n)", "string_agg(V, ',' order by n)", "max(V)::varchar", "bool_or(V)"),
    *("arg_max(V, n)", "arg_max(n, (V, n))", "count(*) filter (V > 5)", "quantile_disc(V, 0.5)", "sum(distinct V)"),
]


@pytest.fixture(scope="module")
def connection():
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("set TimeZone = 'Europe/Berlin'")
        yield connection


def stored_somehow(connection, chance, records):
    return Topics(connection, t=records, piece=chance.choice([1, 5, 1000]), has_traits=chance.random() < 0.7)


@pytest.mark.parametrize("question", QUESTIONS)
def test_each_question_has_the_oracles_answer_for_each_make(question, connection):
    chance = random.Random(question)
    records = [{"device": make.__name__} | make(chance) for make in PATHS for _ in range(12)]
    records = [record | {"n": n} for n, record in enumerate(records)]
    ask = stored_somehow(connection, chance, records)
    answered = 0
    for path in ("temperature", "ENERGY.Total", "zip", "items[1].article", "o.ns"):
        try:
            expected = expected_rows(question, path, records)
        except Undecided:
            continue
        assert wrong_rows(ask(question.replace("V", path)), expected) == {}, path
        answered += 1
    assert answered > 1


@pytest.mark.parametrize("seed", seeds(100))
def test_a_query_equals_the_oracle(seed, connection):
    chance = random.Random(seed)
    records, paths = fleet(chance)
    ask = stored_somehow(connection, chance, records)
    for _ in range(10):
        question, path = draw_question(chance, paths, records)
        sql = question.replace("V", path)
        assert wrong_rows(ask(sql), expected_rows(question, path, records)) == {}, sql


@pytest.mark.parametrize("seed", seeds(100))
def test_a_keys_rows_depend_neither_on_other_keys_nor_on_the_order(seed, connection):
    chance = random.Random(seed)
    records, paths = fleet(chance)
    key = chance.choice(records)["device"]
    own = [record for record in records if record["device"] == key]
    [own_paths] = [found for make, found in PATHS.items() if key.startswith(make.__name__)]
    queries = [f"select n, {one} from t where _key = '{key}'" for one in chance.sample(EXPRESSIONS, 6)]
    queries += [f"select _key, {one} from t group by 1 having _key = '{key}'" for one in chance.sample(AGGREGATES, 4)]
    alone = {}
    ask = stored_somehow(connection, chance, own)
    for sql in (one.replace("V", chance.choice(own_paths)) for one in queries):
        try:
            alone[sql] = {first: cells for first, *cells in ask(sql)}
        except (duckdb.Error, InvalidRequest):
            continue  # only what has worked has to go on working
    assert alone or not set(own_paths) <= set(paths)
    ask = stored_somehow(connection, chance, chance.choice([records, records[::-1]]))
    for sql, expected in alone.items():
        assert wrong_rows(ask(sql), expected, lambda a, b: is_same(a, b) or is_same(b, a)) == {}, sql


@pytest.mark.parametrize("seed", seeds(20))
def test_a_field_is_filtered_by_its_instants(seed, connection):
    chance = random.Random(seed)
    records = [chance.choice([zigbee2mqtt, home_assistant])(chance) | {"n": n} for n in range(30)]
    records.append({"last_seen": chance.choice([None, 17, {"at": 1}]), "n": 30})
    since = datetime.fromtimestamp(CLOCKS_GO_BACK.timestamp() + chance.randrange(-7200, 7200), UTC)
    times = {one["n"]: one["last_seen"] for one in records if str(one["last_seen"]).startswith("2026")}
    expected = [(n,) for n, time in times.items() if datetime.fromisoformat(time) >= since]
    ask = stored_somehow(connection, chance, records)
    for limit in (f"'{since:%FT%TZ}'", f"timestamptz '{since}'", f"to_timestamp({since.timestamp()})"):
        assert ask(f"select n from t where last_seen >= {limit} order by n") == expected, limit


def is_same_or_spelt(found, expected):
    """A result's column with numbers and texts is text."""
    return is_same(found, expected) or (isinstance(found, str) and found == spelling(expected))


@pytest.mark.parametrize("seed", seeds(40))
@pytest.mark.usefixtures("harmed_files")
def test_a_days_rows_are_the_same_however_that_day_is_read(seed, archive, topic, servers):
    chance = random.Random(seed)
    records, paths = fleet(chance)
    days = [chance.choice([-9, 0, 0, 9]) for _ in records]
    border = chance.randint(1, len(records))
    with Producer(servers) as producer:
        for record, day in zip(records, days, strict=True):
            producer.send(topic, json.dumps(record), record["device"], timestamp=MARCH_3 + day * DAY)
            if record["n"] + 1 == border:
                producer.flush(PATIENCE)
                archive.catch_up(*chance.choice([(), ("--no-raw",)]))
    of_day = [record for record, day in zip(records, days, strict=True) if day == 0]
    for rows, options in (
        ("from T", {"start": "2026-03-03", "until": "2026-03-04"}),
        ("from T where _timestamp::date = '2026-03-03'", {}),
        ("from T where _timestamp::date = '2026-03-03'", {"archive": ""}),
    ):
        question, path = draw_question(chance, paths, of_day)
        sql = f"with t as ({rows}) from ({question.replace('V', path)})"
        found = archive.query(sql, time_zone="UTC", **options)
        assert wrong_rows(found, expected_rows(question, path, of_day), is_same_or_spelt) == {}, (sql, options)
