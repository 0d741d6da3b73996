"""Builds the SQL that reaches into a field's JSON: for an object's members (`air.celsius`) and a list's items. Pure.

Objects and lists are stored as JSON text, and their contents may differ in each record. So a member or an item is
always a sent value. It is null if the record's value is of another kind or lacks it, and never an error. A name matches
its exact spelling, and else any letter case. Items are counted from 1, and from the end if negative.

Parsing JSON is slow, and later operations may use a member many times. So where possible, the member and its parts
become hidden columns of the FROM table (`add_column`), which DuckDB computes once a row.

The functions whose names end in `_json` return the SQL for JSON text. In SQL, `ascii(j) = 91` tests for a leading `[`.
"""

from __future__ import annotations

import re

from zbroker.data.queries.sent_values import parts
from zbroker.data.queries.sent_values.parts import PART_TYPES, SENT, Parts, let, when
from zbroker.data.queries.sent_values.values import CONTAINERS, SourceField, Takes, Value, of_parts
from zbroker.data.queries.statement import literal

_NEVER_ESCAPED = re.compile(r"[A-Za-z0-9_ -]+")
"""The names that JSON writes without escapes, so that they can be sought in its text."""
_NO_POSITION = 10**9
"""No list is this long. `[0]` becomes this position from the end, and so gives null."""


def member_json(json: str, name: str) -> str:
    """Returns the JSON of an object's member with that spelling, or else in any letter case. It may be `null`."""
    if not _NEVER_ESCAPED.fullmatch(name):
        return let(json, lambda j: _any_member(j, literal(name)))

    def find(j: str) -> str:
        # Searching the text is much faster than parsing it, and most objects lack the name or have it once.
        exact = when(f"contains({j}, '\"{name}\"')", _extract(j, f"'$.\"{name}\"'"))
        spelt = f"nullif(regexp_extract({j}, '(?i)\"{name}\"'), '')"
        other = let(
            spelt,
            lambda key: when(
                f"{key} is not null",
                f"coalesce({_extract(j, f'''{literal('$.')} || {key}''')}, {_any_member(j, literal(name))})",
            ),
        )
        return f"coalesce({exact}, {other})"

    return let(json, find)


def _any_member(json: str, name: str) -> str:
    keys = f"try(json_keys({json}))"
    spellings = f"list_filter({keys}, lambda zb__key: lower(zb__key) = lower({name}))"
    key = let(spellings, lambda found: f"if(list_contains({found}, {name}), {name}, {found}[1])")
    return _extract(json, f"'/' || replace(replace({key}, '~', '~0'), '/', '~1')")


def _extract(json: str, path: str) -> str:
    return f"try(json_extract({json}, {path}))::varchar"  # DuckDB refuses some JSON, such as half a surrogate pair


def item_json(json: str, position: int) -> str:
    """Returns the JSON of a list's item, counted from 1 or from the end."""
    index = position - 1 if position > 0 else f"#{position or -_NO_POSITION}"
    return let(json, lambda j: _extract(j, f"'$[{index}]'"))


def items_json(json: str) -> str:
    """Returns a list with the JSON of each item; null for anything but a list."""
    return let(json, lambda j: when(f"ascii({j}) = 91", f"try(json_extract({j}, '$[*]'))::varchar[]"))


def stored_container(column: Value) -> Value:
    """Returns a column of objects and lists whose text lacks the sender's spaces.

    An object in `_misfits` is spelt in that way too, so its text does not depend on where it is stored.
    """
    assert column.add_column is not None
    spelt = column.add_column(f"coalesce(try(json({column.sql}))::varchar, {column.sql})", "VARCHAR")
    stored = parts.of_container(column.sql)
    found = parts.of_container(spelt)._replace(k=stored.k, present=stored.present, inside=stored.inside)
    return column.but(sql=spelt, known_kinds=CONTAINERS, known_parts=found)


def member(value: Value, name: str) -> Value:
    """Returns an object's member."""
    return of_json(value, member_json(_inside(value), name), value.origin and value.origin.after(name))


def computed_member(value: Value, name: str) -> Value:
    """Returns the member whose name an expression gives."""
    pair = f"struct_pack(j := {value.parts.inside}, name := {name})"
    found = let(pair, lambda p: _any_member(f"struct_extract({p}, 'j')", f"struct_extract({p}, 'name')"))
    return of_parts(parts.parts_of(without_null(found), parts.of_json))


def item(value: Value, position: int) -> Value:
    """Returns a list's item."""
    value.record_use(Takes.LISTS)
    return of_json(value, item_json(_inside(value), position), value.origin and value.origin.after(position))


def items(value: Value) -> Value:
    """Returns a list's items as one of DuckDB's lists. Such a list stays as it is."""
    if not value.type_may_vary:
        return value
    value.record_use(Takes.LISTS)
    packed = when("zb__item <> 'null'", parts.of_json("zb__item").packed)
    sql = f"list_transform({items_json(value.parts.inside)}, lambda zb__item: {packed})"
    return Value(sql, f"{SENT}[]", origin=value.origin and value.origin.after(None), is_from_field=True)


def without_null(json: str) -> str:
    """Returns JSON with SQL's null in place of JSON's."""
    return let(json, lambda j: f"nullif({j}, 'null')")


def in_columns(value: Value, found: Parts) -> Parts:
    """Returns parts of which each is a column of a value's table, so that none is computed twice."""
    assert value.add_column is not None
    columns = Parts(*map(value.add_column, found, PART_TYPES))
    # Short SQL is planned faster, which is most of the work of a view's refresh.
    packed = parts.pack(columns.n, columns.t, columns.k, columns.k)
    return columns._replace(packed=value.add_column(packed, SENT))


def _inside(value: Value) -> str:
    return value.add_column(value.parts.inside, "VARCHAR") if value.add_column else value.parts.inside


def of_json(parent: Value, json: str, origin: SourceField | None) -> Value:
    """Returns the value in some JSON that is computed from another value."""
    add_column = parent.add_column
    if add_column is None:
        return of_parts(parts.parts_of(without_null(json), parts.of_json), origin=origin)
    name = add_column(without_null(add_column(json, "VARCHAR")), "VARCHAR")
    return of_parts(in_columns(parent, parts.of_json(name, add_column)), origin=origin).but(add_column=add_column)
