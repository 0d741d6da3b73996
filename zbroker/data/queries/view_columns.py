"""Restores the SQL types of a view's columns when a query reads the view's topic.

A view writes the rows of its result to a topic as JSON, which has no dates or decimals. So each record names such types
in a header. This module reads that header, and casts the fields back. Without it, a query of a view would get a DATE as
text and a DECIMAL as a double.

The newest row says which fields have such a type. Older rows may have other types: the *final* rows of past periods are
not computed again when the view's SQL is edited. None of their values may be lost. So the field gets a type that holds
all values, such as DECIMAL(19,3) for DECIMAL(18,2) and DECIMAL(18,3). If there is no such type, the field is treated
like any other JSON field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import duckdb

from zbroker.client.records import Record
from zbroker.data.archive.columns import Column, Layout
from zbroker.data.queries.statement import identifier, literal
from zbroker.data.queries.topic_table import TopicTable
from zbroker.formats.row_versions import TABLE_HEADER
from zbroker.formats.view_types import DIGITS_HEADER, EXACT_DIGITS, TYPES_HEADER, decode_types, scale_of

_HEADER = "list_filter(_headers, lambda header: header['name'] = {})[-1]['value']"
_TYPES = _HEADER.format(literal(TYPES_HEADER))
_DIGITS = f"try(decode({_HEADER.format(literal(DIGITS_HEADER))})::json)"
"""The header with the exact digits of those decimals that a double would round, as a JSON object by field."""


def find_types(connection: duckdb.DuckDBPyConnection, table: TopicTable, stored: str, shown: Callable[[], str]) -> None:
    """Fills `table.sql_types`, and adds those of these fields to the layout that have had only nulls.

    It reads nothing unless the topic is a table, and one record unless that has types.

    Args:
        stored: the query for the topic's records of all times, with replaced rows and tombstones.
        shown: returns the query for the rows that count. It is called only if the records' types differ.
    """
    if not table.is_table:
        return
    found = _newest_header(connection, table, stored)
    if found == [(None,)]:  # not every tombstone has the header
        found = _newest_header(connection, table, f"from ({stored}) where not _tombstone")
    if not found:
        return  # the columns outlast the last row
    [(header,)] = found
    types = decode_types(header)
    other = f"select 1 from ({stored}) where not _tombstone and {_TYPES} is distinct from ? limit 1"
    if types and connection.execute(other, [header]).fetchall():
        types = _fitting_all_rows(connection, table, types, shown())
    table.sql_types = types | {name: one for name, one in table.outlined_types.items() if name not in types}
    table.add_columns(dict.fromkeys(types, "text"))


def sample_offsets(connection: duckdb.DuckDBPyConnection, stored: str) -> tuple[int, ...]:
    """Returns the offsets of a few records of one partition, which tell `find_types` as much as all of them."""
    sql = f"select max(_offset) from ({stored}) group by {_TYPES}, _tombstone"
    return tuple(sorted(offset for (offset,) in connection.execute(sql).fetchall()))


def with_types(rows: str, table: TopicTable) -> str:
    """Returns rows in which the fields of `table.sql_types` have those types. `rows` has the layout's columns."""
    casts = [
        f"{_typed(column, table.sql_types[column.field])} as {identifier(column.name)}"
        for column in table.layout.columns
        if column.field in table.sql_types
    ]
    return f"select * replace ({', '.join(casts)}) from ({rows})" if casts else rows


def own_time(layout: Layout, sql_types: Mapping[str, str]) -> Column | None:
    """Returns a view's first date or timestamp column; None without any."""
    columns = {column.field: column for column in layout.columns}
    times = (field for field, sql_type in sql_types.items() if sql_type.startswith(("DATE", "TIMESTAMP")))
    return columns.get(next(times, ""))


def newest_types(records: Sequence[Record]) -> dict[str, str]:
    """Returns the types that the newest of some records declares, by field."""
    for record in reversed(records):
        headers = dict(record.headers)
        if record.value is not None or TYPES_HEADER in headers:
            return decode_types(headers.get(TYPES_HEADER)) if TABLE_HEADER in headers else {}
    return {}


def _newest_header(connection: duckdb.DuckDBPyConnection, table: TopicTable, rows: str) -> list[tuple[bytes | None]]:
    order = "_generation desc, _offset desc"
    if table.partitions > 1:
        order = f"{identifier(table.layout.arrival)} desc nulls last, _partition desc, {order}"
    return connection.execute(
        f"select {_TYPES} from (select _headers from ({rows}) order by {order} limit 1)"
    ).fetchall()


def _fitting_all_rows(
    connection: duckdb.DuckDBPyConnection, table: TopicTable, newest: dict[str, str], rows: str
) -> dict[str, str]:
    """Returns the newest row's types, widened for the other rows, and without those that another row contradicts."""
    types = dict(newest)
    columns = [column for column in table.layout.columns if column.field in newest]
    counts = "".join(f", count({_sent(one)}), count({_typed(one, newest[one.field])})" for one in columns)
    for header, *found in connection.execute(f"select {_TYPES}{counts} from ({rows}) group by 1 order by 1").fetchall():
        declared = decode_types(header)
        for column, sent, fitting in zip(columns, found[::2], found[1::2], strict=True):
            if not sent or column.field not in types:
                continue
            own = newest[column.field] if header is None and fitting == sent else declared.get(column.field)
            if common := own and _common_type(connection, types[column.field], own):
                types[column.field] = common
            else:
                del types[column.field]
    return types


def _common_type(connection: duckdb.DuckDBPyConnection, one: str, other: str) -> str | None:
    """Returns the type that a UNION gives to two types, or None if they are of different kinds."""
    try:
        common = connection.sql(f"select coalesce(null::{one}, null::{other})").types[0]
    except duckdb.BinderException:
        return None
    loses_digits = (scale_of(str(common)) or 0) < max(scale_of(one) or 0, scale_of(other) or 0)
    return None if loses_digits else str(common)


def _sent(column: Column) -> str:
    """Returns the expression for the text of a field's value."""
    return f"coalesce({identifier(column.name)}::varchar, json_extract_string(_misfits, {_pointer(column)}))"


def _typed(column: Column, sql_type: str) -> str:
    name = identifier(column.name)
    scale = scale_of(sql_type)
    if scale is None:
        return f"try_cast({_sent(column)} as {sql_type})"
    exact = f"try_cast(coalesce(json_extract_string({_DIGITS}, {_pointer(column)}), {_sent(column)}) as {sql_type})"
    if column.type != "double":
        return exact
    return f"if(abs({name}) < 1e{EXACT_DIGITS - scale}, try_cast({name} as {sql_type}), {exact})"


def _pointer(column: Column) -> str:
    return literal("/" + column.field.replace("~", "~0").replace("/", "~1"))
