"""Devices of several makes use one name for different things. No make changes another make's answer."""

import json
import re

import duckdb
import pytest
from data.queries.sent_json import Topics
from docs.pages import DOCS

from zbroker.data.queries.column_types.mixed_types import DISTINCT_MAX

SHOWN = {"room": 21.5, "door": True, "lamp": "dim", "dual": [21, 9], "relay": {"tC": 40}}


@pytest.fixture(scope="module")
def connection():
    with duckdb.connect() as connection:
        yield connection


def sent(device, value, times=1):
    return [{"device": device, "v": value, "o": {"v": value}}] * times


@pytest.mark.parametrize("most", ["room", "door", "dual", "relay"])
def test_the_selected_keys_show_their_own_values(most, connection):
    others = [one for device, value in SHOWN.items() for one in sent(device, value)]
    ask = Topics(connection, t=sent(most, SHOWN[most], 10) + others)
    for device, value in SHOWN.items():
        newest = f"select arg_max(V, _offset) from t where _key = '{device}'"
        for path in ("v", "o.v"):
            [(shown,)] = ask(newest.replace("V", path))
            is_json = device in ("dual", "relay") and (path == "v" or device != most)
            assert (json.loads(shown) if is_json else shown, ask.notes) == (value, ""), (device, path)


RELAY = [{"tC": 9, "watts": [9, 20, 3], "mode": "on"}, {"tC": 100, "watts": [10, 30], "mode": "off"}]
INSIDE_OBJECTS = {
    "select V.watts[1], len(V.watts), V.mode, V.tc from KEY order by V.tC": [(9, 3, "on", 9), (10, 2, "off", 100)],
    "select max(V.tC) from KEY": [(100,)],
    "select V.tC from KEY and V.mode = 'on' and V.tC < 9.5": [(9,)],
    "select V.watts[1], V.mode, V->>'mode' from KEY order by 1": [(9, "on", "on"), (10, "off", "off")],
}
INSIDE_LISTS = {
    "select V[1], len(V) from KEY order by 1": [(9, 3), (10, 2)],
    "select V[1], V->>0 from KEY order by 1": [(9, "9"), (10, "10")],
}


@pytest.mark.parametrize("path", ["v", "o.v"])
@pytest.mark.parametrize("most", SHOWN)
def test_the_selected_keys_objects_and_lists_are_read_as_if_no_other_make_were_there(most, path, connection):
    for values, answers in ((RELAY, INSIDE_OBJECTS), ([one["watts"] for one in RELAY], INSIDE_LISTS)):
        own = [record for value in values for record in sent("own", value)]
        ask = Topics(connection, t=sent(most, SHOWN[most], 7) + own)
        for sql, expected in answers.items():
            assert ask(sql.replace("V", path).replace("KEY", "t where _key = 'own'")) == expected, sql


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_mistyped_name_in_the_selected_keys_objects_is_the_error(path, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, 3), *sent("relay", {"tC": 40})])
    with pytest.raises(duckdb.BinderException, match='Could not find key "tF"'):
        ask(f"select {path}.tF from t where _key = 'relay'")


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_query_for_one_make_finds_nothing_for_another(path, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, 3), *sent("room", 9), *sent("relay", {"tC": 40})])
    assert ask(f"select {path} from t where _key = 'relay' and {path} = 5") == []
    assert ask(f"select max({path}), max({path}::double) from t where _key = 'relay'") == [(None, None)]
    ask = Topics(connection, t=[*sent("relay", {"tC": 40}, 3), *sent("lamp", "dim")])
    assert ask(f"select ({path}->>'tC')::double from t where _key = 'lamp'") == [(None,)]
    assert ask("select json_keys(v) from t where _key = 'lamp'") == [(None,)]


@pytest.mark.parametrize("condition", ["_key like 'ro%' and _offset >= 0", "t._key in ('room', 'none')", "_key = ?"])
def test_the_selected_keys_numbers_are_compared_among_many_objects(condition, connection):
    relays = [one for number in range(5) for one in sent(f"relay{number}", {"tC": number}, 2)]
    ask = Topics(connection, t=[*relays, *sent("room", 9), *sent("room", 100)])
    assert ask(f"select max(v) from t where {condition}", ["room"] if "?" in condition else None) == [(100,)]


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_broken_device_has_no_number_to_calculate_with(path, connection):
    ask = Topics(connection, t=[*sent("room", 9), *sent("room", 100), *sent("broken", "n/a")])
    assert ask(f"select max({path}), avg({path}) from t where _key = 'broken'") == [(None, None)]
    assert "in place of 1 value" in ask.notes


@pytest.mark.parametrize("path", ["v", "o.v"])
@pytest.mark.parametrize("times", [1, 9])
@pytest.mark.parametrize(("off", "on"), [("OFF", "ON"), (False, True)])
def test_a_switch_is_sorted_by_its_states_beside_other_keys_numbers(off, on, path, times, connection):
    meters = [one for watts in range(2, 7) for one in sent("meter", watts)]
    ask = Topics(connection, t=[*sent("plug", on, times), *sent("plug", off), *meters])
    assert (ask(f"select {path} from t where _key = 'plug' order by 1 limit 2"), ask.notes) == ([(off,), (on,)], "")


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_broken_device_does_not_spoil_a_ranking_with_another_topic(path, connection):
    records = [*sent("room", 9), *sent("room", 20), *sent("broken", "n/a")]
    ask = Topics(connection, t=records, u=[{"w": 9}, {"w": 100}])
    both = f"select {path} as z from t where _key = 'broken' union all select w from u"
    assert ask(f"select z from ({both}) order by z desc") == [(100,), (9,), (None,)]
    assert "in place of 1 value" in ask.notes


def test_the_selected_keys_numbers_in_quotes_still_get_their_note(connection):
    ask = Topics(connection, t=[*sent("plug", "ON"), *sent("meter", "9"), *sent("meter", "10")])
    ask("select v from t where _key = 'meter' order by 1")
    assert "letter by letter" in ask.notes


def test_a_key_that_sends_the_usual_kind_too_keeps_the_fields_type(connection):
    ask = Topics(connection, t=[*sent("room", 9, 3), *sent("it's\0", 7), *sent("it's\0", "n/a")])
    assert ask("select v from t where _key like 'it%' order by _offset") == [(7,), (None,)]
    assert "in place of 1 value" in ask.notes


def test_a_key_beyond_the_remembered_keys_keeps_its_numbers(connection):
    rooms = [one for number in range(DISTINCT_MAX + 50) for one in sent(f"room{number}", 9)]
    ask = Topics(connection, t=[*rooms, *sent("last", 7), *sent("last", "n/a")])
    assert ask("select v from t where _key = 'last' order by _offset") == [(7,), (None,)]


ZIGBEE = [{"device": "zigbee", "energy": 1.5, "power": 7}] * 3
TASMOTA = [
    *[{"device": "plug", "ENERGY": {"Power": 30, "Current": 0.1}}] * 5,
    {"device": "dual", "ENERGY": {"Power": [21, 9], "Current": [0.25, 0.5]}},
]


@pytest.fixture(params=["tasmota", "zigbee"])
def plugs(request, connection):
    """Each make comes first once, and so gives the stored column its name and its type."""
    return Topics(connection, t=TASMOTA + ZIGBEE if request.param == "tasmota" else ZIGBEE + TASMOTA)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("ENERGY->>'$.Power[0]'", "21"),
        ("ENERGY->>'Power'", "[21,9]"),
        ("count(ENERGY)", 1),
        ("avg(ENERGY.Power[1])", 21),
        ("ENERGY.Power[1] + ENERGY.Power[2]", 30),
        ("ENERGY.Power[1] * ENERGY.Current[2]", 10.5),
    ],
)
def test_the_answer_does_not_depend_on_the_make_that_came_first(expression, expected, plugs):
    assert (plugs(f"select {expression} from t where _key = 'dual'"), plugs.notes) == ([(expected,)], "")


def test_a_mistyped_name_inside_is_the_error(plugs):
    with pytest.raises(duckdb.BinderException, match='Could not find key "Powr"'):
        plugs("select max(ENERGY.Powr) from t")


def test_a_rare_list_is_calculated_with_among_all_keys(plugs):
    assert plugs("select sum(ENERGY.Power[1]) from t") == [(21,)]
    assert "has its lists here, and is null in place of 5 values" in plugs.notes


@pytest.mark.parametrize("rooms", [1, 9])
def test_an_arrow_looks_into_a_mixed_field_inside_an_object(rooms, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, rooms), *sent("relay", {"tC": 40}, 3), *sent("dual", [21, 9])])
    assert (ask("select max((o.v->>'tC')::double), max((o.v->>1)::double) from t"), ask.notes) == ([(40, 9)], "")


@pytest.mark.parametrize("celsius", ["v.tC", "o.v.tC", "(v->>'tC')::double", "(o.v->>'tC')::double"])
@pytest.mark.parametrize("rooms", [1, 9])
def test_only_a_key_that_has_sent_the_object_can_leave_it_out(celsius, rooms, connection):
    sql = f"select max({celsius}) from t"
    records = [*sent("room", 21.5, rooms), *sent("relay", {"tC": 40}, 3)]
    ask = Topics(connection, t=records)
    assert (ask(sql), ask.notes) == ([(40,)], "")
    ask = Topics(connection, t=[*records, *sent("relay", 41)])
    assert ask(sql) == [(40,)]
    assert "has its objects here, and is null in place of 1 value" in ask.notes


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_query_that_reads_objects_and_lists_is_told_of_the_lists(path, connection):
    ask = Topics(connection, t=[*sent("relay", {"tC": 40}, 3), *sent("dual", [21, 9], 2), *sent("room", 21.5)])
    assert ask(f"select sum(coalesce({path}.tC, ({path}->>0)::int)) from t") == [(120,)]
    assert "has its objects here, and is null in place of 2 values" in ask.notes


@pytest.mark.parametrize("columns", ["v, v.tC", "* exclude (o), v.tC", "o, o.v.tC"])
def test_a_query_that_also_shows_the_field_is_told_of_all_other_values(columns, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, 2), *sent("relay", {"tC": 40}, 3)])
    ask(f"select {columns} from t")
    assert "null in place of 2 values" in ask.notes


@pytest.mark.parametrize(
    ("sql", "is_used"),
    [
        ("select max(step) from (select *, _offset - lag(_offset) over () as step from t)", False),
        ("with steps as (select * from t) select _key, count(*) from steps group by all", False),
        ("select * from (select * from t)", True),
        ("select * exclude (_misfits) from t", True),
        ("select count(*) from (select distinct * exclude (_offset, _misfits) from t)", True),
        ("select count(*) from (select * exclude (_offset, _misfits) from t group by all)", True),
        ("select to_json(s) from (select * from t) s", True),
        ("with s as (select * from t) select to_json(s) from s", True),
    ],
)
def test_a_star_gives_notes_only_if_the_answer_depends_on_its_columns(sql, is_used, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, 2), *sent("relay", {"tC": 40})])
    ask(sql)
    assert ("null in place of 1 value" in ask.notes) == is_used


OLD_FIRMWARE = {"ENERGY": {"Power": 30}, "DS18B20": {"Temperature": 4}}
NEW_FIRMWARE = {"ENERGY": {"Power": [21, 9]}, "DS18B20-1": {"Temperature": 5}}


@pytest.mark.parametrize(
    ("records", "means"),
    [([OLD_FIRMWARE], (30, 4)), ([NEW_FIRMWARE], (21, 5)), ([OLD_FIRMWARE, NEW_FIRMWARE], (25.5, 4.5))],
)
def test_the_guides_recipes_work_before_during_and_after_new_firmware(records, means, connection):
    watts, celsius = re.findall(r"new firmware .*? \| `(.*?)`", (DOCS / "guides/grafana.md").read_text("utf-8"))
    ask = Topics(connection, t=records)
    assert (ask(f"select avg({watts}), avg({celsius}) from t"), ask.notes) == ([means], "")
