"""A field whose values have several kinds: calculations use its numbers, and grouping and joining lose no value."""

from __future__ import annotations

import functools
from decimal import Decimal

import duckdb
import pyarrow as pa
import pytest
from data.queries.sent_json import Topics

IDS = [1001, 1001.0, "1001", 1002, "A-17", 9, "007", None]


@pytest.fixture(scope="module")
def topics():
    with duckdb.connect() as connection:
        yield functools.partial(Topics, connection)


@pytest.fixture(params=["v", "o.v", "l[1]"])
def ask(request, topics):
    """Runs SQL in which V is a field of `t` with some values, at each depth. Returns the rows and the notes."""

    def ask(sql, values, parameters=None, **others):
        asked = topics(t=[{"v": value, "o": {"v": value}, "l": [value]} for value in values], **others)
        return asked(sql.replace("V", request.param), parameters), asked.notes

    return ask


@pytest.mark.parametrize("garbage", ["n/a", False, "", {"error": 1}])
@pytest.mark.parametrize("times", [1, 50])
def test_one_devices_garbage_changes_no_calculation(garbage, times, ask):
    values = [*[garbage] * times, 9, 100.5, "20"]
    for sql, expected in {
        "select max(V), min(V) from t": [(100.5, 9)],
        "select sum(V) from t": [(129.5,)],
        "select sum(V::decimal(18, 2)) from t": [(Decimal("129.50"),)],
        "select count(*) from t where V > 10": [(2,)],
        "select _offset - " + str(times) + " from t order by V desc limit 1": [(1,)],
    }.items():
        rows, notes = ask(sql, values)
        assert rows == expected, sql
        assert "sum" not in sql or garbage is False or f" {times} value" in notes, sql


@pytest.mark.parametrize("path", ["c", "o.c"])
def test_error_codes_among_a_machines_states_hide_no_state(path, topics):
    ask = topics(t=[{"device": "press", "c": value, "o": {"c": value}} for value in [*["run", "idle"] * 3, 23, 100]])
    assert (ask(f"select {path} from t where _offset < 2"), ask.notes) == ([("run",), ("idle",)], "")
    in_order = [(23,), (100,), ("idle",), ("run",)]
    assert (ask(f"select {path} from t where _offset > 3 order by 1"), ask.notes) == (in_order, "")
    newest = f"select arg_max({path}, _offset) as c from t where _offset < 6 group by _key order by c"
    assert (ask(newest), ask.notes) == ([("idle",)], "")
    assert ask(f"select max({path}), avg({path}) from t") == [(100, 61.5)]


@pytest.mark.parametrize("path", ["c", "o.c"])
@pytest.mark.parametrize(
    ("texts", "reading"), [(["n/a"], 21), (["E1", "E2"], 21.5), (["unknown", "unavailable"], 21), (["N/A", ""], 21)]
)
def test_a_sensor_that_warms_up_is_sorted_by_its_numbers(texts, reading, path, topics):
    values = [*texts * 4, reading, 9, 100]
    ask = topics(t=[{"device": "oven", "c": value, "o": {"c": value}} for value in values])
    assert ask(f"select {path} from t order by 1 desc limit 1") == [(100,)]
    assert ask("select arg_max(o.c, _offset) from t") == [(100,)]


@pytest.mark.parametrize("path", ["c", "o.c"])
def test_a_doors_states_are_not_those_of_a_sensor_that_warms_up(path, topics):
    sent = {"sensor": [*["unknown", "unavailable"] * 2, 45, 100, 60, 52, 48], "door": ["on", "off", "on"]}
    ask = topics(t=[{"device": key, "c": value, "o": {"c": value}} for key in sent for value in sent[key]])
    assert ask(f"select {path} from t where _key = 'sensor' order by 1 desc limit 1") == [(100,)]
    assert ask(f"select {path} from t where _key = 'door' order by 1") == [("off",), ("on",), ("on",)]


def test_a_stray_number_among_names_comes_first_unless_they_are_cast(ask):
    assert ask("select min(V), max(V), max(V::varchar) from t", ["b", 5, "a", "c"])[0] == [(5, 5, "c")]
    assert ask("select count(V), count(upper(V)) from t", ["b", 5, "a", "c"]) == ([(4, 4)], "")


@pytest.mark.parametrize("path", ["c", "o.c"])
def test_one_devices_ever_new_errors_change_no_maximum(path, topics):
    sent = [("good", 9), ("good", 100), *(("bad", f"error {number}") for number in range(30))]
    ask = topics(t=[{"device": device, "c": value, "o": {"c": value}} for device, value in sent])
    assert ask(f"select max({path}) from t") == [(100,)]


@pytest.mark.parametrize(
    ("values", "first"),
    [
        (["10115", "01067", "80331", "20095", 50667], "01067"),
        (["1.9", "1.10", "2.0.1", 2], "1.10"),
        (["ON", "OFF", "ON", "OFF", 0, 1], 0),
    ],
)
def test_numbers_and_digits_sort_before_other_texts(values, first, ask):
    assert ask("select V from t order by 1 limit 1", values)[0] == [(first,)]


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("V = '20.0' or V = '20.50'", 2),
        ("V = 20 or V = '9'", 2),
        ("V = 20 and V::varchar like '2%'", 1),
        ("V <> 'n/a'", 3),
    ],
)
def test_garbage_changes_no_comparison(condition, count, ask):
    assert ask(f"select count(*) from t where {condition}", [9, 20, 20.5, "n/a"])[0] == [(count,)]


@pytest.mark.parametrize("others", [["n/a"] * 5, [150, 90, 75]], ids=str)
def test_lists_stay_lists_among_many_other_values(others, ask):
    sql = "select max(array_length(V)), count(*) filter ('red' in V), min(V[1]) from t"
    assert ask(sql, [["dark-red"], ["x"], *others])[0] == [(1, 0, "dark-red")]


def test_an_arrow_looks_into_the_objects_among_numbers(topics):
    asked = topics(t=[{"v": 21}, {"v": 22}, {"v": 23}, {"v": {"tC": 42.5}}])
    assert asked("select avg((v->>'tC')::double) from t") == [(42.5,)]
    assert asked("select avg(v) from t") == [(22,)]


@pytest.mark.slow
def test_many_different_values_need_little_memory():
    with duckdb.connect(config={"memory_limit": "64MiB", "threads": 1}) as connection:
        asked = Topics(connection, t=[{"o": {"v": value}} for value in [*range(10_000), "n/a"]])
        assert asked("select max(o.v) from t") == [(9999,)]


def test_a_stray_list_turns_no_names_into_lists(ask):
    assert ask("select sum(len(V)) from t where _offset < 2", ["Ada", "Bo", ["x"]])[0] == [(5,)]


def test_two_fields_of_one_record_lose_no_value(topics):
    ids = [(None, 1), (1, 1), (2, None), ("A", "A"), (None, "B")]
    ask = topics(t=[{"before": {"id": before}, "after": {"id": after}} for before, after in ids])
    sql = "select count(distinct coalesce(after.id, before.id)), count(*) filter (after.id = before.id) from t"
    assert (ask(sql), ask.notes) == ([(4, 2)], "")


def test_booleans_are_summed_only_without_numbers(ask):
    assert ask("select sum(V) from t", [True, True, True, True, 9, 0.5, "n/a", ""])[0] == [(9.5,)]
    assert ask("select sum(V) from t", [True, True, False, 9])[0] == [(9,)]
    assert ask("select sum(V) from t", [True, True, False, "n/a"])[0] == [(2,)]


def test_a_condition_takes_booleans_and_ones_and_zeros(ask):
    assert ask("select count(*) from t where V", [True, True, True, False, 0, 1])[0] == [(4,)]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (
            "select V, count(*) from t group by all order by all limit 5",
            [("007", 1), (9, 1), (1001, 3), (1002, 1), ("A-17", 1)],
        ),
        ("select count(distinct V) from t", [(5,)]),
        ("select count(distinct (_partition, V)) from t", [(6,)]),
        ("select count(*) from t where V = 1001 or V = 'A-17'", [(4,)]),
        ("select V from t where V <> 'A-17' group by 1 order by 1", [("007",), (9,), (1001,), (1002,)]),
        ("select json_object('id', V) from t where _offset = 4 group by V", [('{"id":"A-17"}',)]),
        ("select count(*) from (select distinct V from t)", [(6,)]),
        (
            "with a as (select V as k from t) select max(n) from (select count(*) over (partition by k) n from a)",
            [(3,)],
        ),
        ("select V::varchar from t limit 5", [("1001",), ("1001",), ("1001",), ("1002",), ("A-17",)]),
        ("select count(*) from t where V = 'A-17' or V = '1002'", [(2,)]),
        ("select count(*) from t where V like 'A-%'", [(1,)]),
        ("select V from t where V <> 1001 and V not in (9, 1002) group by 1 order by 1", [("007",), ("A-17",)]),
        ("select count(*) from (select V as k from t) a join (select V as k from t) b using (k)", [(13,)]),
        ("select count(*) from (select V as k from t) a, (select V as k from t) b where a.k = b.k", [(13,)]),
        ("select count(*) from (select V from t union select 'A-17' union select '9')", [(6,)]),
        ("select count(*) from (select V from t except select V from t where _offset = 4)", [(5,)]),
    ],
)
def test_grouping_and_joining_lose_no_value(sql, expected, ask):
    assert ask(sql, IDS) == (expected, "")


@pytest.mark.parametrize("others", [[1001, 1002], [1001, 2.5], ["1001", "B-2", "C-3"], [1001, 5, "B-2"]], ids=str)
@pytest.mark.parametrize("nr", ["u.nr", "u.part.nr"])
def test_a_join_with_another_field_loses_no_value(others, nr, ask):
    articles = [{"nr": one, "part": {"nr": one}, "name": f"name {one}"} for one in others]
    sql = f"select V::varchar, count(name) from t left join u on V = {nr} where V is not null group by V"
    expected = [("007", 0), ("1001", 3), ("1002", int(1002 in others)), ("9", 0), ("A-17", 0)]
    rows, notes = ask(sql, IDS, u=articles)
    assert (sorted(rows), notes) == (expected, "")


def test_a_chain_of_joins_and_a_union_lose_no_value(ask):
    others = {"u": [{"nr": 1001}], "w": [{"id": 1001}, {"id": 5}]}
    sql = "select count(distinct V), count(id) from t left join u on V = nr left join w on nr = id"
    assert ask(sql, IDS, **others) == ([(5, 3)], "")
    assert ask("select count(*) from (select V from t union select id from w)", IDS, **others) == ([(7,)], "")


def test_fractions_sort_among_whole_numbers_and_texts_keep_their_digits(ask):
    rows, _ = ask("select V from t group by 1 order by 1", [3, 2.5, 1, 1.1, "1.1", "1.20", 7])
    assert rows == [(1,), (1.1,), ("1.20",), (2.5,), (3,), (7,)]
    assert ask("select count(distinct V) from t", [1.1, "1.1", "1.10"])[0] == [(2,)]


@pytest.mark.parametrize(
    "sql",
    [
        "select count(distinct V), max(V) from t",
        "select count(distinct V) from t where V = 1001.0 or true",
        "select count(distinct V) from t where V in (select range from range(2000)) or true",
    ],
)
def test_a_query_that_also_calculates_loses_no_value(sql, ask):
    assert ask(sql, IDS)[0][0][0] == 5


@pytest.mark.parametrize("times", [1, 50])
def test_a_query_may_sort_the_garbage_out_itself(times, ask):
    assert ask("select avg(V::double) from t where V <> 'n/a'", [1, 2, *["n/a"] * times]) == ([(1.5,)], "")


@pytest.mark.parametrize(("parameter", "count"), [("A-17", 1), (1001, 3), (1001.0, 3)])
def test_a_parameter_counts_as_a_constant(parameter, count, ask):
    assert ask("select count(*) from t where V = ? group by V", IDS, [parameter])[0] == [(count,)]


def test_a_variant_reaches_arrow_as_text(topics):
    ask = topics(t=[{"id": one} for one in IDS])
    sql = """select id, list(id) as ids, {'VARIANT': id} as s, 1 as id from t where _offset < ? group by 1 order by 1"""
    table = ask.result(sql, [5], keeps_variants=False).to_arrow_table()
    assert table.schema.types[:3] == [
        pa.string(),
        pa.list_(pa.field("l", pa.string())),
        pa.struct({"VARIANT": pa.string()}),
    ]
    assert table.column(0).to_pylist() == ["1001", "1002", "A-17"]


def test_a_pivot_loses_no_value(topics):
    ask = topics(t=[{"id": one, "n": 1} for one in IDS])
    assert sorted(n for _, n in ask("pivot (select id, n from t) on n using count(*) group by id")) == [1] * 5 + [3]


def test_a_distinct_list_has_each_value_once(ask):
    sql = "select len(list_distinct(list(V))), len(list(distinct V)), count(distinct V) from t"
    assert ask(sql, [17, "17", 17.0, "x", True, "true"])[0] == [(3, 3, 3)]


def test_one_huge_number_stops_no_product(ask):
    assert ask("select V * 10 from t order by _offset", [2, 2**63 - 1])[0] == [(20,), (10 * (2**63 - 1),)]
