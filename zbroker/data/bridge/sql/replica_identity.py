"""Keeps tables without a primary key usable in a PostgreSQL database that publishes all tables, as for Debezium.

PostgreSQL refuses every UPDATE and DELETE in a published table that has no replica identity.
"""

from __future__ import annotations

import re

import sqlalchemy as sa
from sqlalchemy import exc

_STATEMENT = sa.text("""
    SELECT 'ALTER TABLE ' || CAST(CAST(oid AS regclass) AS text) || ' REPLICA IDENTITY FULL'
    FROM pg_class
    WHERE oid = to_regclass(concat_ws('.', quote_ident(:schema), quote_ident(:name)))
        AND relkind = 'r' AND relreplident = 'd' AND pg_has_role(relowner, 'USAGE')
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisprimary)
""")
_QUOTED_NAME = re.compile(r'["«»]\s?(.+?)\s?["«»]')
"""The server's translations use different quotes."""


def give_identity(connection: sa.Connection, name: str, schema: str | None = None) -> None:
    """Gives a table without a key `REPLICA IDENTITY FULL`, if the user owns the table and no other session holds it."""
    if connection.dialect.name != "postgresql":
        return
    statement = connection.scalar(_STATEMENT, {"schema": schema, "name": name})
    if statement is None:
        return
    try:
        with connection.begin_nested():
            connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    except exc.DBAPIError as error:
        # Most databases never need the identity, and the next start tries again.
        if error.connection_invalidated:
            raise


def lacks_identity(error: exc.DBAPIError) -> bool:
    """Returns whether a statement has failed because its published table has no replica identity."""
    return "REPLICA IDENTITY" in (getattr(getattr(error.orig, "diag", None), "message_hint", None) or "")


def identity_advice(error: exc.DBAPIError, sink_table: str) -> str:
    """Returns the way out of such an error. Its table may also be a partition, or the table behind a view."""
    schema, _, sink_name = sink_table.rpartition(".")
    found = _QUOTED_NAME.search(str(error.orig))
    name = found[1] if found else sink_name
    parts = [schema, name] if schema and name.lower() == sink_name.lower() else [name]
    table = ".".join('"' + part.replace('"', '""') + '"' for part in parts)
    return f"as the table's owner, run `ALTER TABLE {table} REPLICA IDENTITY FULL`"
