"""Remembers how a query was rewritten and bound, for the later calls that differ from it only in their times.

A dashboard sends the same query every few seconds, with new times in `where _timestamp between '…' and '…'`. Rewriting
and binding it each time can take longer than running it. So a *plan* keeps the rewritten SQL as a template with gaps
for these times, and the result's columns. It is not DuckDB's query plan.

A plan holds no records. The rewritten SQL depends on the fields' types, so each call finds the types again, and they
are a part of the plan's key. The check that a statement only reads, the check of the rights, and the notes for the user
are also made for each call. A query whose plan fails runs again without it. The *keeper* is the one thread that changes
the copies of topics and binds queries.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from duckdb.sqltypes import DuckDBPyType

from zbroker.data.queries.expressions import column_of, parse_instant, text_of
from zbroker.data.queries.statement import Node, literal

BYTES_MAX = 4 << 20
TIMES_MAX = 16
"""The most times that a query with a plan may have. Each costs a search through the query's text."""
_PLAN_BYTES = 1000
_COLUMN_BYTES = 400
"""About what Python and DuckDB need beside the texts."""
_SIDES = ("left", "right", "input", "lower", "upper")


class PlanFailed(Exception):
    """A plan's statement has failed. The query has to run without a plan, so that the error has its usual words."""


class Template(NamedTuple):
    """A query with gaps for its times.

    Attributes:
        pieces: the text before, between and behind the gaps.
        gaps: for each, which of the times it takes.
    """

    pieces: tuple[str, ...]
    gaps: tuple[int, ...]

    @classmethod
    def of(cls, sql: str, times: Sequence[str]) -> Template | None:
        """Returns a query's template; None unless the query has each of the times exactly once, as a literal.

        >>> Template.of("a < '2' and a > '1'", ["1", "2"]).filled(["3", "4"]), Template.of("'1' < '1'", ["1"])
        ("a < '4' and a > '3'", None)
        """
        if len(times) > TIMES_MAX or len(set(times)) < len(times):
            return None
        if any(sql.count(one) != 1 or literal(one) not in sql for one in times):
            return None
        gaps = sorted(range(len(times)), key=lambda number: sql.index(times[number]))
        pieces = []
        for number in gaps:
            piece, _, sql = sql.partition(literal(times[number]))
            pieces.append(piece)
        return cls((*pieces, sql), tuple(gaps))

    def filled(self, times: Sequence[str]) -> str:
        """Returns the query for some times."""
        texts = [*(literal(times[number]) for number in self.gaps), ""]
        return "".join(piece + text for piece, text in zip(self.pieces, texts, strict=True))


class Plan(NamedTuple):
    """A rewritten query, and its result's columns.

    Attributes:
        names: those that a client sees.
    """

    template: Template
    columns: list[str]
    types: list[DuckDBPyType]
    names: list[str]

    @property
    def size(self) -> int:
        """About how many bytes of memory it takes at most."""
        texts = (*self.template.pieces, *self.columns, *self.names, *map(str, self.types))
        size = sum(len(text) * (1 if text.isascii() else 4) for text in texts)
        return _PLAN_BYTES + _COLUMN_BYTES * len(self.columns) + size


class Plans:
    """The plans that were used last. Only the keeper's thread may use them.

    Attributes:
        size: the sum of their sizes.
    """

    def __init__(self) -> None:
        self.size = 0
        self._plans: OrderedDict[bytes, Plan] = OrderedDict()

    def get(self, key: bytes) -> Plan | None:
        """Returns a plan, if there is one."""
        if key in self._plans:
            self._plans.move_to_end(key)
        return self._plans.get(key)

    def add(self, key: bytes, plan: Plan) -> None:
        """Adds a plan for a new key, unless it would push out many others."""
        if plan.size <= BYTES_MAX // 16:
            self._plans[key] = plan
            self.size += plan.size
        while self.size > BYTES_MAX:
            self.size -= self._plans.popitem(last=False)[1].size

    def clear(self) -> None:
        """Forgets all plans."""
        self._plans.clear()
        self.size = 0


def moving_times(nodes: Sequence[Node]) -> list[str]:
    """Returns the times in Grafana's form with which a query compares `_timestamp`. All such are rewritten alike."""
    times = []
    for node in nodes:
        sides = (
            [node[name] for name in _SIDES if name in node] if node.get("class") in ("COMPARISON", "BETWEEN") else []
        )
        if "_timestamp" in map(column_of, sides):
            times += [text for side in sides if (text := text_of(side)) and parse_instant(text) is not None]
    return times
