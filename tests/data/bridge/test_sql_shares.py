"""One key cannot use up a table's columns."""

import pytest
from support.bridges import fill, query, stored
from support.sql import as_json, columns_of, rows_of

from zbroker.data.bridge.sql import sink
from zbroker.data.bridge.sql.rows import OWN_COLUMNS, Misfit
from zbroker.data.bridge.sql.shares import Shares


class Table:
    def __init__(self, width_max):
        self.columns = set(OWN_COLUMNS)
        self.keys = {}
        self._width_max = width_max

    def add(self, key, count):
        """Returns whether a record gets that many new columns."""
        names = [f"f{len(self.keys) + at}" for at in range(count)]
        try:
            Shares(self.keys, self.columns, self._width_max).check(key, names)
        except Misfit:
            return False
        self.columns.update(names)
        self.keys |= dict.fromkeys(names, key)
        return True


@pytest.mark.parametrize("width_max", [1600, 2000])
@pytest.mark.parametrize("at_once", [9, 100, 800, 1500])
def test_ever_new_names_leave_room_for_a_wide_record_and_its_next_firmware(width_max, at_once):
    table = Table(width_max)
    while table.add("bad", at_once):
        pass
    assert table.add("plc", 500)
    assert table.add("plc", 50)
    assert table.add("pump", 1)


def test_a_key_leaves_columns_in_a_table_that_is_wide_already():
    table = Table(2000)
    assert all(table.add(plc, 500) for plc in "abc")
    while table.add("bad", 8):
        pass
    assert table.add("pump", 20)


def test_a_controller_may_report_its_fields_one_by_one():
    table = Table(1600)
    assert all(table.add("plc", 1) for _ in range(500))


def test_dropped_columns_do_not_count():
    table = Table(2000)
    assert table.add("a", 1000)
    assert not table.add("a", 1)
    table.columns = set(OWN_COLUMNS)
    assert table.add("a", 1)


@pytest.fixture
def errors(admin, topic):
    return admin.create_topic(f"{topic}.errors").name


@pytest.fixture
def two_columns_each(monkeypatch):
    def narrow(keys, columns, width_max):
        shares = Shares(keys, columns, width_max)
        shares._width_max = 4
        return shares

    monkeypatch.setattr(sink, "Shares", narrow)


@pytest.mark.usefixtures("two_columns_each")
def test_a_keys_limit_outlasts_the_bridge_and_a_schema_lifts_it(servers, admin, topic, errors, url, load):
    query(url, f"create table {topic} (_key text)")
    admin.set_schema(topic, {"properties": {"declared": {}}})
    fill(servers, topic, as_json({"e0": 1}, {"e1": 1}, {"e2": 1}), [b"bad"] * 3)
    assert load("--errors-to", errors)[0] == 0
    fill(servers, topic, as_json({"e3": 1}, {"declared": 1}, {"e0": 2}, {"fault": 1}), [*[b"bad"] * 3, b"good"])
    fill(servers, topic, as_json({"a": 1}, {"b": 1}, {"c": 1}))
    status, said = load("--errors-to", errors)
    assert status == 0
    assert "one key may add at most 2 " in said
    assert columns_of(url, topic)[4:] == ["e0", "e1", "declared", "fault", "a", "b", "c"]
    assert [record.value for record in stored(servers, errors)] == as_json({"e2": 1}, {"e3": 1})

    admin.set_schema(topic, {"properties": {"e2": {}, "e3": {}}})
    assert load("--errors-to", errors, "--retry")[0] == 0
    assert [row["_offset"] for row in rows_of(url, topic)] == list(range(10))


def test_a_first_record_cannot_use_up_the_columns(servers, topic, errors, url, load):
    fill(servers, topic, as_json({f"e{at}": True for at in range(1500)}, {"bar": 3}), [b"bad", b"good"])
    status, said = load("--errors-to", errors)
    assert status == 0
    assert "one key may add at most" in said
    assert query(url, f"select _key from {topic} order by _offset") == [("bad",), ("good",)]
    assert columns_of(url, topic)[4:] == ["_misfits", "bar"]


@pytest.mark.usefixtures("two_columns_each")
def test_the_limit_holds_without_the_rights_for_the_list(servers, topic, errors, postgres, run):
    query(postgres.url, f"create user {topic} password 's3cret'; create schema authorization {topic}")
    columns = "table_name text, column_name text, _key text"
    query(postgres.url, f"create table {topic}.zbroker_added_columns ({columns})")
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    fill(servers, topic, as_json({"e0": 1}, {"e1": 1}, {"e2": 1}), [b"bad"] * 3)
    options = ("--table", "t", "--group", topic, "--until-end", "--errors-to", errors)
    assert run(f"topic:{topic}", f"sql:{url}", *options)[0] == 0
    assert columns_of(url, "t")[4:] == ["e0", "e1", "_misfits"]
