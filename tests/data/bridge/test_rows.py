"""How records become rows, without a database."""

from __future__ import annotations

from dataclasses import replace

import pytest

from zbroker import Record
from zbroker.data.bridge.sql.rows import Column, Columns, Misfit, Rules

POSTGRES = Rules(name_max=63, width_max=10, ignores_case=False, system_columns=frozenset(["xmin"]))
SQLITE = replace(POSTGRES, ignores_case=True, system_columns=frozenset(), has_nan=False)


def convert(value, known=None, rules=POSTGRES, **options):
    """Returns the values of the fields by column, the kinds of the new columns, and the warnings."""
    warnings = []
    columns = Columns(known or {}, rules, lambda _record, _name, what: warnings.append(what), **options)
    row = columns.row(Record("t", 0, 0, 0, b"k", value.encode(), ()))
    values = dict(list(row.values.items())[4:])
    return values, {name: column.kind for name, column in row.new_columns.items()}, warnings


@pytest.mark.parametrize(
    ("kind", "value", "cell"),
    [
        ("integer", "3.0", "3"),
        ("float", "NaN", "nan"),
        ("text", "true", "true"),
        ("text", r'"\ud800"', r"\ud800"),
        ("time", "60000", "1970-01-01 00:01:00+00:00"),
        ("time", '"2026-01-01T01:00:00+01:00"', "2026-01-01 00:00:00+00:00"),
    ],
)
def test_a_value_is_kept_exactly(kind, value, cell):
    values, new, _ = convert(f'{{"new": 1, "x": {value}}}', {"x": Column(kind)})
    assert str(values["x"]) == cell
    assert new == {"new": "number"}


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        ("time", '"2026-01-01T01:00:00"', "without the time zone"),
        ("time", "1e30", "whole milliseconds"),
        ("time", "1775217600.5", "whole milliseconds"),
        ("integer", "true", "whole numbers"),
        ("integer", "Infinity", "whole numbers"),
        ("boolean", "1", "true and false"),
        ("float", str(2**53 + 1), "that many digits"),
        ("number", str(2**64), "that many digits"),
        ("other", str(2**64), "that many digits"),
        ("number", "[1]", "is a list"),
    ],
)
def test_a_value_that_cannot_be_kept_is_refused_with_its_cause(kind, value, reason):
    with pytest.raises(Misfit, match=reason):
        convert(f'{{"x": {value}}}', {"x": Column(kind)})


@pytest.mark.parametrize(
    ("column", "kept", "changed", "warning"),
    [
        (Column("number", decimals=1), "20.50", "20.55", "rounds to 1 decimals"),
        (Column("number", decimals=0), "2e3", "1e-7", "rounds to 0 decimals"),
        (Column("float", is_single=True), "21.1", "48.13715412", "about 7 digits"),
        (Column("float", is_single=True), "16777216", "16777217", "about 7 digits"),
        (Column("time"), "1775217600000", "1775217600", "1970-01-21"),
        (Column("time", decimals=0), "1775217600000", "1775217600500", "rounds to 0 decimals"),
        (Column("time"), '"2026-04-03T12:00:00.123456000Z"', '"2026-04-03T12:00:00.1234567Z"', "microseconds"),
        (Column("date"), '"2026-04-03"', '"2026-04-03T12:00:00Z"', "to the day"),
        (Column("float"), "Infinity", "NaN", "stores as NULL"),
    ],
)
def test_a_value_that_the_database_changes_gets_a_warning(column, kept, changed, warning):
    assert convert(f'{{"x": {kept}}}', {"x": column}, SQLITE)[2] == []
    (found,) = convert(f'{{"x": {changed}}}', {"x": column}, SQLITE)[2]
    assert warning in found


def test_a_field_gets_the_column_of_its_exact_name_or_else_of_its_folded_name():
    known = dict.fromkeys(["temp", "Flow", "flow", "Level"], Column("number"))
    assert convert('{"Temp": 1, "Flow": 2, "level": 3}', known)[0] == {"temp": 1, "Flow": 2, "level": 3}
    assert convert('{"Temp": 1, "temp": 2}', known)[0] == {"Temp": 1, "temp": 2}
    assert convert('{"Temp": 1, "TEMP": 2}', known)[0] == {"temp": 1, "TEMP": 2}
    assert convert('{"level": 3}', known, SQLITE)[0] == {"Level": 3}


@pytest.mark.parametrize("value", ['{"t": 1, "T": 2}', '{"TEMP": 1, "Temp": 2}', '{"_KEY": 1}'])
def test_two_values_never_share_a_column(value):
    with pytest.raises(Misfit, match="would share a column"):
        convert(value, {"Temp": Column("number")}, SQLITE)


def test_names_that_are_taken_get_a_prefix_as_in_exports():
    assert convert('{"xmin": 1, "_offset": 2}')[0] == {"value.xmin": 1, "value._offset": 2}


def test_a_record_needs_names_and_a_width_that_the_database_allows():
    with pytest.raises(Misfit, match="1 to 63 bytes"):
        convert(f'{{"{"ä" * 32}": 1}}')
    assert len(convert('{"a":1,"b":1,"c":1,"d":1,"e":1,"f":1}')[1]) == 6
    with pytest.raises(Misfit, match="at most 10"):
        convert('{"a":1,"b":1,"c":1,"d":1,"e":1,"f":1,"g":1}')


def test_text_goes_only_into_a_value_column_that_exists():
    assert convert("181.4")[:2] == ({"_value": 181.4}, {"_value": "float"})
    with pytest.raises(Misfit, match="no text column _value"):
        convert("online")
    assert convert("online", {"_value": Column("text")})[0] == {"_value": "online"}


def test_an_object_stays_whole_if_the_database_would_cut_its_flattened_names():
    long = "x" * 62
    values, _, _ = convert(f'{{"a": {{"b": 1}}, "c": {{"{long}": 2}}}}', flattens=True)
    assert values == {"a.b": 1, "c": f'{{"{long}":2}}'}


def test_a_date_column_reads_the_same_dates_as_a_timestamp_column():
    assert convert('{"x": "3.4.2026"}', {"x": Column("date")}, SQLITE)[0]["x"] == "2026-04-03"
