"""Refuses a query whose rewritten SQL would take more memory than the SQL port allows a process.

The rewriter turns each use of an untidy field into many operations, so a query with hundreds of them becomes huge.
DuckDB gives each operation buffers that its own memory limit does not count. The SQL port would end the process, and
with it the user's other queries. So the added operations are counted in the SQL's text, and the query is refused with
advice before it runs. With `--memory` at 160 MiB, the limit is (2 * 160 + 96) MiB / 18 KiB, or about 23,700.

Other processes are not ended for their memory. They refuse only an expression that has grown exponentially.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterable
from functools import cached_property

from zbroker.data.queries.sent_values.syntax import Syntax, tokens_in
from zbroker.data.queries.statement import Node
from zbroker.errors import InvalidRequest

OPERATION_BYTES = 18 << 10
"""About what DuckDB takes to plan and run one call, comparison or branch."""
SPARE_BYTES = 96 << 20
"""The port allows twice `--memory` and 256 MiB. An idle process leaves about this much of the latter."""
OPERATIONS_MIN = 10_000
"""So many are allowed with any memory."""
COPIES_PER_OPERATION = 6
"""In a filter, DuckDB copies a column's expression for each use. So many copied operations cost as much as one."""
OPERATION_LENGTH_MAX = 200
"""The characters for one operation, with ample room for long names."""

_UNITS = ("bytes", "KiB", "MiB", "GiB", "TiB")
_OPERATION = re.compile(r"'[^']*'|(\w\(|\b(?:when|and|or|is)\b| [-+*/<>=]+ )")
_TOO_LONG = (
    "the query is too long for its memory, because its fields' values need converting; use fewer fields in one query, "
    "join a list of `values` in place of many conditions, or raise --memory"
)


class SizeLimit:
    """The limit for one query. It covers only what the rewriter adds to the user's own SQL."""

    is_memory_enforced = False
    """Whether this process is ended if it takes too much memory. The SQL port's databases set it."""

    def __init__(self, syntax: Syntax, written: str) -> None:
        self._syntax = syntax
        self._written = written
        self._filters: list[str] = []

    def as_filter(self, conditions: Iterable[str]) -> Node:
        """Returns the node for the conditions of `where` or of a join, and counts them."""
        self._filters.append(" and ".join(conditions))
        return self._syntax.node(self._filters[-1])

    def check_expression(self, sql: str) -> None:
        """Raises `InvalidRequest` if an expression is far too long, before those around it repeat it."""
        least = len(sql) // OPERATION_LENGTH_MAX - len(self._written)
        if least > OPERATIONS_MIN and least > self._operations_max:
            raise InvalidRequest(_TOO_LONG)

    def check_query(self, sql: str) -> None:
        """Raises `InvalidRequest` if the whole query has too many operations for the port."""
        if len(sql) <= OPERATIONS_MIN or not self.is_memory_enforced:
            return
        added = count_operations(sql) - count_operations(self._written)
        uses = Counter(name for condition in self._filters for name in tokens_in(condition))
        added += sum(count * self._size_of(name) for name, count in uses.items()) // COPIES_PER_OPERATION
        if added > OPERATIONS_MIN and added > self._operations_max:
            raise InvalidRequest(_TOO_LONG)

    def _size_of(self, column: str) -> int:
        """Returns the operations of a computed column, and of those that it names. Deeper ones cost little."""
        sql = self._syntax.columns.get(column, "")
        named = Counter(self._syntax.columns.get(name, "") for name in tokens_in(sql))
        return count_operations(sql) + sum(count * count_operations(one) for one, count in named.items())

    @cached_property
    def _operations_max(self) -> int:
        [(memory,)] = self._syntax.connection.execute("select current_setting('memory_limit')").fetchall()
        number, _, unit = memory.partition(" ")  # rounded, as in "18.8 GiB"
        if unit not in _UNITS:
            return sys.maxsize
        return int((2 * float(number) * 1024 ** _UNITS.index(unit) + SPARE_BYTES) / OPERATION_BYTES)


def count_operations(sql: str) -> int:
    """Returns about how many calls, comparisons and branches some SQL has.

    >>> count_operations("case when abs(x) > 1 then 'a or b' end")
    3
    """
    return sum(map(bool, _OPERATION.findall(sql)))
