"""Finds the few records that can answer a query such as `select * from ovens limit 5`, or one for the newest five.

Without this, a first look at a topic would convert its whole log. `find_look` recognizes such a query, and describes it
as a `Look`. `find_windows` then proposes *windows*: small selections of the topic's records, at the end from which the
query takes its rows. They have nothing to do with the windows of streams or of SQL.

A window is only a guess. The caller runs the query over it, and accepts the result if it has all rows that `limit` asks
for. Otherwise it tries the next window, and finally the whole topic. For `order by _offset desc limit 5` on a log that
ends at 1,000,000, the first window begins at offset 998,000, and the second at 940,000.

A window is computed from the log alone. So the result's columns do not depend on which files happen to be cached.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import duckdb

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import list_ends
from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.data.archive.log_reader import PIECE_BYTES, LogReader
from zbroker.data.queries.expressions import Expressions, column_of, reads_clock
from zbroker.data.queries.statement import Node, nodes_in
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages

FEW_RECORDS = 2000
"""The first window's size, unless the records are large. A query with a greater `limit` gets no windows."""
GROWTH = (1, 30)
"""The windows' sizes, as multiples of the first. The second is for a selective `where`, such as for one key."""
_SAMPLE_RECORDS = 20
"""So many of each partition's last records are read to estimate the size of a record."""

Order = Literal["log", "last", "newest", "oldest"]
_ORDERS: dict[tuple[str, bool], Order] = {
    ("_timestamp", True): "newest",
    ("_timestamp", False): "oldest",
    ("_offset", True): "last",
}


class Look(NamedTuple):
    """A query for a few rows: `rows` rows after `skipped` others.

    `order` is "log" without `order by`, "last" for falling offsets, and "newest" or "oldest" for an order by time.
    """

    order: Order
    rows: int
    skipped: int


class Window(NamedTuple):
    """Some records of a topic.

    Attributes:
        first_offset: the lowest offset, in all partitions.
        offsets_max: how many offsets are read from the log, one partition after the other.
    """

    period: Period = ALWAYS
    first_offset: int = 0
    offsets_max: int | None = None


def find_look(
    connection: duckdb.DuckDBPyConnection, nodes: Sequence[Node], expressions: Expressions, *, is_fetched_now: bool
) -> Look | None:
    """Returns what a query asks for, if it has a small `limit` and each row comes from one record of one table.

    `is_fetched_now` says that the result is computed at once, and not later or in another time zone.
    """
    selects = [node for node in nodes if "modifiers" in node]
    if len(selects) != 1 or not _is_plain(selects[0]):
        return None
    [select] = selects
    modifiers = {modifier["type"]: modifier for modifier in select["modifiers"]}
    limit = modifiers.pop("LIMIT_MODIFIER", None)
    order = _order_of(select, modifiers.pop("ORDER_MODIFIER", None))
    if limit is None or limit.get("limit_type") != "ROW_COUNT" or order is None or modifiers:
        return None
    rows = _count_in(limit["limit"], expressions)
    skipped = _count_in(limit["offset"], expressions) if limit["offset"] else 0
    if rows is None or skipped is None or rows + skipped > FEW_RECORDS:
        return None
    where = select["where_clause"]
    if where and not is_fetched_now and (reads_clock(where) or "_timestamp" in map(column_of, nodes_in(where))):
        return None  # later, or in another zone, the same window may have too few rows
    return Look(order, rows, skipped) if _has_only_plain_functions(connection, nodes) else None


def find_windows(client: BatchClient, topic: messages.Topic, look: Look) -> Iterator[Window]:
    """Yields growing windows, as long as these are smaller than the topic."""
    if topic.settings["cleanup"] != "delete":
        return
    logs = {}
    for (_, partition), ends in list_ends(client, [topic]).items():
        if isinstance(ends, ZBrokerError):
            return
        logs[partition] = range(ends.log_start_offset, ends.high_watermark)
    needed = max(1, look.rows + look.skipped)
    sizes = [
        _size_of(record) for record in _read(client, topic, {n: log[-_SAMPLE_RECORDS:] for n, log in logs.items()})
    ]
    few = max(needed, min(FEW_RECORDS, PIECE_BYTES * len(sizes) // (sum(sizes) + 1)))
    for size in (few * factor for factor in GROWTH):
        if size >= sum(map(len, logs.values())):
            return
        if look.order == "log":
            yield Window(offsets_max=size)
        elif look.order == "last":
            yield Window(first_offset=max(0, max(log.stop for log in logs.values()) - size))
        else:
            is_newest = look.order == "newest"
            ends_of_logs = {number: log[-size:] if is_newest else log[:size] for number, log in logs.items()}
            times = sorted((record.timestamp for record in _read(client, topic, ends_of_logs)), reverse=is_newest)
            # Half of them, since a few records from a wrong clock must not stretch the period over all history.
            if times := times[: max(needed, size // 2)]:
                yield Window(Period(since=times[-1]) if is_newest else Period(until=times[-1] + 1))


def _read(client: BatchClient, topic: messages.Topic, offsets: dict[int, range]) -> Iterator[Record]:
    for partition, wanted in offsets.items():
        for records in LogReader(client, topic, partition, wanted.start, lambda _damaged: None).pieces(wanted.stop):
            yield from records


def _size_of(record: Record) -> int:
    return len(record.value or b"") + sum(len(value or b"") for _, value in record.headers)


def _is_plain(select: Node) -> bool:
    if select["type"] != "SELECT_NODE" or select["aggregate_handling"] != "STANDARD_HANDLING":
        return False
    table = select["from_table"]
    clauses = (select[name] for name in ("group_expressions", "group_sets", "having", "qualify", "sample"))
    return table["type"] == "BASE_TABLE" and not (table["sample"] or table["column_name_alias"] or any(clauses))


def _order_of(select: Node, modifier: Node | None) -> Order | None:
    if modifier is None:
        return "log"
    first = modifier["orders"][0]
    column = column_of(first["expression"])
    for one in select["select_list"]:
        if one["alias"].casefold() == column or one.get("replace_list") or one.get("rename_list"):
            return None  # the name may stand for something else
    named = [first["expression"], *(one for one in select["select_list"] if column_of(one) == column)]
    owners = [one.get("column_names", [""])[:-1] for one in named]
    owners += [[one["relation_name"]] for one in select["select_list"] if one.get("relation_name")]
    if any(owner not in ([], [_name_of(select["from_table"])]) for owner in owners):
        return None  # it may be a member of an object
    return _ORDERS.get((column, first["type"] == "DESCENDING"))


def _name_of(table: Node) -> str:
    return str(table["alias"] or table["table_name"])


def _count_in(expression: Node | None, expressions: Expressions) -> int | None:
    text = "" if expression is None else str(expressions.constant(expression))
    return int(text) if text.isascii() and text.isdigit() else None


def _has_only_plain_functions(connection: duckdb.DuckDBPyConnection, nodes: Sequence[Node]) -> bool:
    """Returns whether each function gives one value for one row, and the same value each time."""
    if any(node.get("class") == "WINDOW" for node in nodes):
        return False
    calls = [node for node in nodes if node.get("class") == "FUNCTION" and not node["is_operator"]]
    names = sorted({call["function_name"].casefold() for call in calls})
    sql = """
        select count(*) from (
            select function_name from duckdb_functions() where list_contains(?, function_name)
            group by all having bool_and(function_type = 'scalar' and stability <> 'VOLATILE')
        )
    """
    return not names or connection.execute(sql, [names]).fetchall() == [(len(names),)]
