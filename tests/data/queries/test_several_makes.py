"""Devices of several makes use one name for different things. No make changes another make's answer."""

import json
import re

import duckdb
import pytest
from data.queries.sent_json import Topics
from docs.pages import DOCS

from zbroker import InvalidRequest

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
            is_json = device in ("dual", "relay") and isinstance(shown, str)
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
    with pytest.raises(InvalidRequest, match="tF"):
        ask(f"select {path}.tF from t where _key = 'relay'")


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_a_query_for_one_make_finds_nothing_for_another(path, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, 3), *sent("room", 9), *sent("relay", {"tC": 40})])
    assert ask(f"select {path} from t where _key = 'relay' and {path} = 5") == []
    assert ask(f"select avg({path}), max({path}::double) from t where _key = 'relay'") == [(None, None)]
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
    assert ask(f"select max({path}), avg({path}) from t where _key = 'broken'") == [("n/a", None)]
    assert " 1 value" in ask.notes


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
    assert ask(f"select z from ({both}) order by z desc") == [(100,), (9,), ("n/a",)]


def test_the_selected_keys_numbers_in_quotes_sort_as_numbers(connection):
    ask = Topics(connection, t=[*sent("plug", "ON"), *sent("meter", "9"), *sent("meter", "10")])
    assert (ask("select v from t where _key = 'meter' order by 1"), ask.notes) == ([("9",), ("10",)], "")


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
    with pytest.raises(InvalidRequest, match="Powr"):
        plugs("select max(ENERGY.Powr) from t")


def test_a_rare_list_is_calculated_with_among_all_keys(plugs):
    assert plugs("select sum(ENERGY.Power[1]) from t") == [(21,)]


@pytest.mark.parametrize("rooms", [1, 9])
def test_an_arrow_looks_into_a_mixed_field_inside_an_object(rooms, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, rooms), *sent("relay", {"tC": 40}, 3), *sent("dual", [21, 9])])
    assert (ask("select max((o.v->>'tC')::double), max((o.v->>1)::double) from t"), ask.notes) == ([(40, 9)], "")


@pytest.mark.parametrize("celsius", ["v.tC", "o.v.tC", "(v->>'tC')::double", "(o.v->>'tC')::double"])
@pytest.mark.parametrize("rooms", [1, 9])
def test_another_makes_numbers_have_no_members_and_get_no_note(celsius, rooms, connection):
    ask = Topics(connection, t=[*sent("room", 21.5, rooms), *sent("relay", {"tC": 40}, 3)])
    assert (ask(f"select max({celsius}) from t"), ask.notes) == ([(40,)], "")


@pytest.mark.parametrize("path", ["v", "o.v"])
def test_one_query_reads_objects_and_lists(path, connection):
    ask = Topics(connection, t=[*sent("relay", {"tC": 40}, 3), *sent("dual", [21, 9], 2), *sent("room", 21.5)])
    assert ask(f"select sum(coalesce({path}.tC, ({path}->>0)::int)) from t") == [(162,)]


@pytest.mark.parametrize("columns", ["v, v.tC", "* exclude (o), v.tC", "o.v, o.v.tC"])
def test_a_query_that_also_shows_the_field_loses_no_value(columns, connection):
    ask = Topics(connection, t=[*sent("room", 21.5), *sent("relay", {"tC": 40}, 3)])
    room, relay, *_ = ask(f"select {columns} from t order by _offset")
    assert (21.5 in room, room[-1], relay[-1], ask.notes) == (True, None, 40, "")


OLD_FIRMWARE = {"ENERGY": {"Power": 30}, "DS18B20": {"Temperature": 4}}
NEW_FIRMWARE = {"ENERGY": {"Power": [21, 9]}, "DS18B20-1": {"Temperature": 5}}


@pytest.mark.parametrize(
    ("records", "means"),
    [([OLD_FIRMWARE], (30, 4)), ([NEW_FIRMWARE], (21, 5)), ([OLD_FIRMWARE, NEW_FIRMWARE], (25.5, 4.5))],
)
def test_the_guides_recipes_work_before_during_and_after_new_firmware(records, means, connection):
    watts, celsius = re.findall(r"new firmware .*? \| `(.*?)`", (DOCS / "guides/grafana.md").read_text("utf-8"))
    ask = Topics(connection, t=records)
    assert (ask(f"select {watts}, avg({celsius}) from t"), ask.notes) == ([means], "")


def test_the_guides_recipe_takes_one_makes_number_and_anothers_object(connection):
    [mean] = re.findall(r"another as an object \| `(.*?)`", (DOCS / "guides/grafana.md").read_text("utf-8"))
    ask = Topics(connection, t=[{"temperature": 20}, {"temperature": {"tC": 40}}])
    assert (ask(f"select {mean} from t"), ask.notes) == ([(30,)], "")
