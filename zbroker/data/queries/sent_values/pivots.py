"""Turns PIVOT and UNPIVOT into ordinary queries, which the rewriter then handles like any other.

DuckDB's own PIVOT knows nothing of the rule for untidy JSON, and would compare the values as texts. So
`pivot t on shop using sum(n) group by day` becomes two queries. The first groups by `day` and `shop`, and computes the
sums. The second groups those *cells* by `day`, and has a column for each shop, which picks the cell of that shop. If
the PIVOT lists no values, they are fetched from the first query while the SQL is being rewritten. An UNPIVOT becomes an
`unnest` of two lists, with the columns' names and their values.

DuckDB gives no syntax tree for a PIVOT that lists no values. So `with_value_lists` first inserts a placeholder list
into the text.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import duckdb

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.sent_values import casts
from zbroker.data.queries.sent_values.call_site import is_aggregate
from zbroker.data.queries.sent_values.operands import Operands
from zbroker.data.queries.sent_values.scopes import Query, Rewriting, Scope, Unsupported
from zbroker.data.queries.sent_values.stars import Stars
from zbroker.data.queries.sent_values.syntax import column, known, own_nodes, position, replaced
from zbroker.data.queries.statement import Node

ALL_VALUES = "zb__all"
"""Stands for the values of a PIVOT that lists none."""

_ENDS_ON = ("using", "group", "order", "limit", "offset", "union", "except", "intersect", ")", ";")


class _Entry(NamedTuple):
    name: str
    values: Sequence[Node]


def with_value_lists(sql: str) -> str:
    """Returns a query in which each PIVOT lists its values, since DuckDB shows no tree of any other."""
    text = sql.encode()
    starts = [start for start, _ in duckdb.tokenize(sql)]
    words = [re.match(rb"\w+|.", text[start:], re.DOTALL)[0].decode(errors="replace").lower() for start in starts]  # type: ignore[index]
    waiting: dict[int, str] = {}  # by the depth of parentheses, the last word that matters of a PIVOT
    depth = 0
    places = []
    for start, word in [*zip(starts, words, strict=True), (len(text), ";")]:
        state = waiting.get(depth)
        if state in ("on", "in") and (word == "," or word in _ENDS_ON):
            places += [start] * (state == "on")
            waiting[depth] = "on" if word == "," else ""
        elif word in ("pivot", "pivot_wider"):
            waiting[depth] = "pivot"
        elif (state, word) in (("pivot", "on"), ("on", "in")):
            waiting[depth] = word
        if word == ")":
            waiting.pop(depth, None)
        depth += (word in "([") - (word in ")]")
    for place in reversed(places):
        text = text[:place] + f"\n in ({ALL_VALUES}) ".encode() + text[place:]
    return text.decode()


def rewritten(rewriting: Rewriting, scope: Scope, node: Node, of_query: Callable[[Query], Node]) -> Query:
    """Returns a PIVOT or an UNPIVOT."""
    return _Pivot(rewriting, scope, node, of_query).query()


class _Pivot:
    def __init__(self, rewriting: Rewriting, scope: Scope, node: Node, of_query: Callable[[Query], Node]) -> None:
        self._rewriting = rewriting
        self._scope = scope
        self._node = node
        self._of_query = of_query
        self._syntax = rewriting.syntax
        self._source = self._select("select *", node["source"])

    def query(self) -> Query:
        if self._node["unpivot_names"]:
            return self._unpivoted()
        node = self._node
        pivots = node["pivots"]
        aggregates = node["aggregates"] or [self._expression("count(*)")]
        groups = list(map(column, node["groups"])) or self._others([pivots, aggregates])
        keys = [self._keys(one) for one in pivots]
        flat = [key for some in keys for key in some]
        calls = [one for one in own_nodes(aggregates) if is_aggregate(one)]
        items = [one | {"alias": f"zb__cell{number}"} for number, one in enumerate([*groups, *flat, *calls])]
        grouped = self._grouped(items, len(groups) + len(flat), node["source"])
        # DuckDB's own PIVOT compares texts, and would miss the 9 in a field that also has fractions.
        self._rewriting.is_changed |= any(
            one.value.has_field_doubles for one in grouped.columns[len(groups) : len(groups) + len(flat)]
        )
        cells = self._of_query(grouped)
        names = iter(column(one["alias"]) for one in items)
        shown = [next(names) | {"alias": one["alias"] or one["column_names"][-1]} for one in groups]
        key_names = [[next(names) for _ in some] for some in keys]
        results = {id(one): next(names) for one in calls}
        entries = [self._entries(one, some, cells) for one, some in zip(pivots, key_names, strict=True)]
        for chosen in itertools.product(*entries):
            pairs = zip(itertools.chain(*key_names), (one for entry in chosen for one in entry.values), strict=True)
            tests = [self._expression("a is not distinct from b", a=key, b=value) for key, value in pairs]
            test = tests[0] if len(tests) == 1 else self._expression("a and b") | {"children": tests}
            for aggregate in aggregates:
                parts = [entry.name for entry in chosen]
                if aggregate["alias"] or len(aggregates) > 1:
                    parts.append(aggregate["alias"] or self._syntax.text(aggregate))
                shown.append(self._cell(aggregate, results, test) | {"alias": "_".join(parts)})
        seen: Counter[str] = Counter()
        for one in shown:
            name = one["alias"].casefold()
            one["alias"] += f"_{seen[name]}" if seen[name] else ""
            seen[name] += 1
        return self._grouped(shown, len(groups), cells)

    def _cell(self, aggregate: Node, results: dict[int, Node], test: Node) -> Node:
        def picked(call: Node) -> Node | None:
            if id(call) not in results:
                return None
            first = "any_value(a) filter (b)"
            is_count = "count" in function_of(call)
            return self._expression(f"coalesce({first}, 0)" if is_count else first, a=results[id(call)], b=test)

        cell: Node = replaced(aggregate, picked)
        return cell

    def _keys(self, pivot: Node) -> list[Node]:
        keys: list[Node] = pivot["pivot_expressions"]
        return [self._expression("a::varchar", a=one) for one in keys] if _is_open(pivot) else keys

    def _entries(self, pivot: Node, keys: Sequence[Node], cells: Node) -> list[_Entry]:
        if pivot["pivot_enum"] or not pivot["entries"]:
            raise Unsupported("a PIVOT whose values are an ENUM")
        if not _is_open(pivot):
            return list(map(self._entry, pivot["entries"]))
        if len(keys) > 1:
            raise Unsupported("a PIVOT on a row without its values")
        [name] = keys[0]["column_names"]
        found = self._select(f"select distinct {name} where {name} is not null order by 1", cells)
        texts = [text for (text,) in self._rewriting.topics.fetch(self._scope.alone(found.sql))]
        return [_Entry(text, [known(casts.text_literal(text))]) for text in texts]

    def _entry(self, entry: Node) -> _Entry:
        written = entry["star_expr"]
        values = [known(casts.text_literal(name)) for name in _bare_names(entry)]
        if written is not None:
            values = arguments_of(written) if function_of(written) == "row" else [written]
        operands = Operands(self._rewriting, Scope())
        texts = ", ".join(f"({operands.value(one).sql})::varchar" for one in values)
        [names] = self._rewriting.syntax.connection.execute(self._syntax.expanded(f"select {texts}")).fetchall()
        return _Entry(entry["alias"] or "_".join("NULL" if name is None else name for name in names), values)

    def _unpivoted(self) -> Query:
        node = self._node
        [pivot] = node["pivots"]
        if len(node["unpivot_names"]) > 1 or any(one["star_expr"] is None for one in pivot["entries"]):
            raise Unsupported("an UNPIVOT into several columns")
        scope = Scope(columns=list(self._source.columns))
        stars = Stars(self._rewriting, scope, Operands(self._rewriting, scope).value)
        values = list(self._by_name([one for entry in pivot["entries"] for one in stars.expanded(entry["star_expr"])]))
        names = [one["alias"] or self._spelling(next(_names_in(one), "")) for one in values]
        [name], [value] = pivot["unpivot_names"], node["unpivot_names"]
        items = self._others(values)
        for alias, cells in ((name, [known(casts.text_literal(one)) for one in names]), (value, values)):
            cells = [{"name": "", "expression": one | {"alias": ""}} for one in cells]
            listed = self._expression("list_value()") | {"arguments": cells}
            items.append(self._expression("unnest(a)", a=listed) | {"alias": alias})
        rows = self._select("select 1", node["source"], select_list=items)
        if node["include_nulls"]:
            return rows
        return self._select(f"select * where #{len(items)} is not null", self._of_query(rows))

    def _by_name(self, values: Sequence[Node]) -> Iterator[Node]:
        """Yields expressions with names for the columns that a star has given."""
        names = {id(one.value): one.name for one in self._source.columns}
        for value in values:
            yield replaced(
                value,
                lambda one: (
                    column(names[id(one["value"])]) | {"alias": one["alias"]} if one.get("class") == "KNOWN" else None
                ),
            )

    def _spelling(self, name: str) -> str:
        return next((one.name for one in self._source.columns if one.name.casefold() == name.casefold()), name)

    def _others(self, expressions: object) -> list[Node]:
        """Returns the source's columns that some expressions do not use."""
        used = {name.casefold() for name in _names_in(expressions)}
        return [column(one.name) for one in self._source.columns if one.name.casefold() not in used]

    def _expression(self, sql: str, **operands: Node) -> Node:
        [node] = self._syntax.parse(f"select {sql}")["select_list"]
        bare = {name: one | {"alias": ""} for name, one in operands.items()}
        found: Node = replaced(node, lambda one: bare.get(one.get("column_names", [""])[0]))
        return found

    def _grouped(self, items: Sequence[Node], count: int, table: Node) -> Query:
        keys = list(map(position, range(1, count + 1)))
        sets = [list(range(count))] if count else []
        return self._select("select 1", table, select_list=items, group_expressions=keys, group_sets=sets)

    def _select(self, sql: str, table: Node, **clauses: object) -> Query:
        return self._rewriting.query(self._syntax.parse(sql) | {"from_table": table} | clauses, self._scope)


def _is_open(pivot: Node) -> bool:
    """Returns whether the user has listed no values for a PIVOT's key, so that they come from the records."""
    return any(ALL_VALUES in _bare_names(entry) for entry in pivot["entries"])


def _bare_names(entry: Node) -> list[str]:
    """Returns the values of an entry such as `in (north)`, which has no quotes."""
    return [one["value"] for one in entry["values"]]


def _names_in(tree: object) -> Iterator[str]:
    return (name for node in own_nodes(tree) for name in node.get("column_names", ()))
