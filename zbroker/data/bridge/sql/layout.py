"""Reads from a database's catalog how an existing table treats the rows that the sink `sql:` writes.

Users may create the table themselves, with their own types, triggers and rights, and it may be an SQL view. A bridge
that took it for a plain table could round values or skip rows without noticing. The result is a `Layout`, which has
nothing to do with the layout of a topic or a view. These decisions depend on it:

- The columns' types, digits and rights decide which values fit, and which get a warning about rounding.
- If a record lacks a field, an update resets that column with the SQL in `defaults`. Unique and generated columns have
  no entry there, and are never reset.
- If there are triggers, rows are written in the order of their records, and are not regrouped to save statements.
- Row-level security skips rows without an error. So with `has_policies`, the bridge checks that each update and
  deletion has taken effect.
- Without the right to update, the bridge does not replace a row's earlier version through the primary key.
- PostgreSQL's COPY is faster than INSERT, but is used only where it has the same result; see `may_copy`.

PostgreSQL is asked with the queries below. For other databases, SQLAlchemy's inspector describes the columns.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

import sqlalchemy as sa
from sqlalchemy import exc
from sqlalchemy.engine.interfaces import ReflectedColumn

from zbroker.data.bridge.sql.rows import OFFSET, Column, Kind, Rules

_SYSTEM_COLUMNS = frozenset(("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"))
_KINDS: dict[type, Kind] = {
    sa.Boolean: "boolean",
    sa.Integer: "integer",
    sa.Float: "float",
    sa.Numeric: "number",
    sa.String: "text",
    sa.JSON: "json",
    sa.DateTime: "time",
}
_POSTGRES_KINDS: dict[str, Kind] = {
    "bool": "boolean",
    "int2": "integer",
    "int4": "integer",
    "int8": "integer",
    "float4": "float",
    "float8": "float",
    "numeric": "number",
    "json": "json",
    "jsonb": "json",
    "timestamp": "time",
    "timestamptz": "time",
    "date": "date",
}
_ROUNDING_TYPES = ("numeric", "timestamp", "timestamptz", "time", "timetz", "interval")
_DECIMALS = re.compile(r"(-?[0-9]+)\)")
_BARE_WORD = re.compile(r"(?!(?:null|true|false|current_time|current_date|current_timestamp)$)[^\W\d]\w*", re.I)

_POSTGRES_TABLE = sa.text("""
    SELECT
        oid,
        row_security_active(oid) AS has_policies,
        relkind = 'r' AND NOT relhasrules AS is_ordinary,
        EXISTS (SELECT FROM pg_constraint WHERE conrelid = pg_class.oid AND confrelid = conrelid) AS refers_to_itself,
        ARRAY(
            SELECT CAST(attname AS text)
            FROM pg_attribute
            WHERE attrelid = pg_class.oid  -- attgenerated exists only from PostgreSQL 12 on
                AND (attidentity = 'a' OR atthasdef AND to_jsonb(pg_attribute) ->> 'attgenerated' <> '')
        ) AS generated_columns,
        ARRAY(
            SELECT CAST(attname AS text)
            FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
            WHERE attrelid = pg_class.oid AND typtype = 'd'
        ) AS domain_columns,
        has_any_column_privilege(oid, 'SELECT') AND has_any_column_privilege(oid, 'UPDATE') AS may_update
    FROM pg_class
    WHERE oid = CAST(concat_ws('.', quote_ident(:schema), quote_ident(:name)) AS regclass)
""")
# Follows views, rules and partitions to the tables that may get the rows. A foreign table's triggers cannot be seen.
_POSTGRES_TRIGGERS = sa.text("""
    WITH RECURSIVE reached (id) AS (
        SELECT CAST(:table AS oid)
        UNION
        SELECT behind.id
        FROM reached, LATERAL (
            SELECT inhrelid FROM pg_inherits WHERE inhparent = reached.id
            UNION ALL
            SELECT refobjid
            FROM pg_rewrite JOIN pg_depend ON classid = CAST('pg_rewrite' AS regclass) AND objid = pg_rewrite.oid
            WHERE ev_class = reached.id AND refclassid = CAST('pg_class' AS regclass)
        ) AS behind (id)
    )
    SELECT EXISTS (SELECT FROM reached JOIN pg_trigger ON tgrelid = id AND NOT tgisinternal)
        OR EXISTS (SELECT FROM reached JOIN pg_class ON oid = id AND relkind = 'f')
""")
# Follows domains and arrays to the type that holds the values. SQLAlchemy drops the digits of a domain's type.
_POSTGRES_COLUMNS = sa.text("""
    WITH RECURSIVE steps (name, number, type, modifier, is_array, is_derived) AS (
        SELECT attname, attnum, atttypid, atttypmod, false, false
        FROM pg_attribute
        WHERE attrelid = CAST(:table AS oid) AND attnum > 0 AND NOT attisdropped
        UNION ALL
        SELECT
            name,
            number,
            CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
            CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END,
            is_array OR typtype <> 'd',
            true
        FROM steps JOIN pg_type ON oid = type
        WHERE typtype = 'd' OR typcategory = 'A'
    )
    SELECT
        name,
        typname AS type_name,
        format_type(type, modifier) AS declared,
        typcategory IN ('S', 'E') AS is_text,
        is_array,
        is_derived,
        pg_column_is_updatable(CAST(:table AS oid), number, true)
            AND has_column_privilege(CAST(:table AS oid), number, :right) AS is_writable
    FROM steps JOIN pg_type ON oid = type
    WHERE typtype <> 'd' AND typcategory <> 'A'
    ORDER BY number
""")
_SQLITE_TRIGGERS = sa.text("SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = :name COLLATE NOCASE")
_SQLITE_UNTYPED = sa.text("SELECT name FROM pragma_table_info(:name) WHERE upper(type) = 'ANY'")


@dataclass
class Layout:
    """How a table treats rows.

    Attributes:
        defaults: the SQL for the default of each column that an update can reset.
        has_triggers: whether the table or a table behind it has triggers, which see the order in which rows arrive.
        has_policies: whether row-level security applies, which skips the rows that the user may not change.
        may_update: whether the user has the rights to find and update rows.
        copyable: the columns in which PostgreSQL's COPY has the same result as an INSERT for each row.
        domains: the columns whose types are domains.
    """

    columns: dict[str, Column] = field(default_factory=dict)
    defaults: dict[str, str] = field(default_factory=dict)
    has_triggers: bool = False
    has_policies: bool = False
    may_update: bool = True
    copyable: frozenset[str] = frozenset()
    domains: frozenset[str] = frozenset()

    def may_copy(self, names: Collection[str]) -> bool:
        """Returns whether COPY may write rows with these columns. It does not check the domain of an omitted column."""
        return not self.has_triggers and self.copyable.issuperset(names) and self.domains.issubset(names)


def rules_of(dialect: sa.Dialect) -> Rules:
    """Returns how a database treats columns. A table has at most 1,600 in PostgreSQL, and 2,000 in SQLite."""
    name_max = dialect.max_identifier_length
    if dialect.name == "postgresql":
        return Rules(
            name_max, 1600, ignores_case=False, system_columns=_SYSTEM_COLUMNS, has_long_numbers=True, has_nul=False
        )
    return Rules(name_max, 2000, ignores_case=True, has_nan=False, has_blob_numbers=dialect.name == "sqlite")


def read_layout(connection: sa.Connection, name: str, schema: str | None, *, for_updates: bool) -> Layout:
    """Returns the layout of a table or view that exists. Only a layout `for_updates` has defaults."""
    inspector = sa.inspect(connection)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", exc.SAWarning)  # about types and indexes that only the database knows
        if connection.dialect.name == "postgresql":
            layout = _read_postgres(connection, name, schema, "UPDATE" if for_updates else "INSERT")
        else:
            layout = Layout({one["name"]: _describe(one["type"]) for one in inspector.get_columns(name, schema)})
        if connection.dialect.name == "sqlite":
            layout.has_triggers = connection.scalar(_SQLITE_TRIGGERS, {"name": name}) is not None
            layout.columns |= dict.fromkeys(connection.scalars(_SQLITE_UNTYPED, {"name": name}), Column("other"))
        if for_updates:
            writable = {name for name, column in layout.columns.items() if column.is_writable}
            candidates = writable - _unique_columns(inspector, name, schema)
            for column in inspector.get_columns(name, schema):
                if column["name"] in candidates and _can_be_reset(column):
                    layout.defaults[column["name"]] = _default_of(column, connection.dialect)
    return layout


def _describe(found: Any) -> Column:
    """Describes a column of SQLite, which ignores what a type says about digits and zones."""
    return Column(next((kind for base, kind in _KINDS.items() if isinstance(found, base)), "other"), has_zone=False)


def _read_postgres(connection: sa.Connection, name: str, schema: str | None, right: str) -> Layout:
    table = connection.execute(_POSTGRES_TABLE, {"schema": schema, "name": name}).one()
    found = connection.execute(_POSTGRES_COLUMNS, {"table": table.oid, "right": right})
    columns = {one.name: _describe_postgres(one) for one in found}
    if OFFSET not in columns or not columns[OFFSET].is_writable:
        # Then either a trigger writes the view's rows, or no record can be written, which is no record's fault.
        columns = {name: replace(column, is_writable=True) for name, column in columns.items()}
    return Layout(
        columns,
        has_triggers=connection.execute(_POSTGRES_TRIGGERS, {"table": table.oid}).scalar_one(),
        has_policies=table.has_policies,
        may_update=table.may_update,
        copyable=_copyable(table, columns) if connection.dialect.driver == "psycopg" else frozenset(),
        domains=frozenset(table.domain_columns),
    )


def _copyable(table: Any, columns: dict[str, Column]) -> frozenset[str]:
    """Returns the columns for `Layout.copyable`.

    COPY ignores rules, refuses views and policies, and runs triggers and checks references only after its last row. It
    overrides generated values. And it sends numbers as text, which matters where the database judges or rounds a float.
    """
    if not table.is_ordinary or table.has_policies or table.refers_to_itself:
        return frozenset()
    checked = frozenset(
        name for name, one in columns.items() if one.kind not in ("other", "date") and not one.is_single
    )
    return checked.difference(table.generated_columns)


def _describe_postgres(found: Any) -> Column:
    decimals = None
    if found.type_name in _ROUNDING_TYPES and (digits := _DECIMALS.search(found.declared)):
        decimals = int(digits[1])
    return Column(
        "text" if found.is_text else _POSTGRES_KINDS.get(found.type_name, "other"),
        decimals=decimals,
        is_single=found.type_name == "float4",
        has_zone=found.type_name != "timestamp",
        is_array=found.is_array,
        parses_text=found.is_derived,
        is_writable=found.is_writable,
    )


def _unique_columns(inspector: sa.Inspector, table: str, schema: str | None) -> set[str | None]:
    """Returns the columns by which other tables can refer to a row."""
    names: set[str | None] = set(inspector.get_pk_constraint(table, schema)["constrained_columns"])
    for index in inspector.get_indexes(table, schema, include_auto_indexes=True):
        if index["unique"]:
            names.update(index["column_names"])
    return names


def _can_be_reset(column: ReflectedColumn) -> bool:
    is_generated = "computed" in column or "identity" in column or column.get("autoincrement") is True
    return not is_generated and (column["nullable"] or column["default"] is not None)


def _default_of(column: ReflectedColumn, dialect: sa.Dialect) -> str:
    if dialect.name != "sqlite":
        return "DEFAULT"
    default = column["default"] or "NULL"  # SQLite has no DEFAULT in an UPDATE
    return f"'{default}'" if _BARE_WORD.fullmatch(default) else f"({default})"
