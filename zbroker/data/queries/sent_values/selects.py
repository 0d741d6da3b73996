"""Rewrites one SELECT by the rule for untidy JSON: its select list, its groups, its `distinct` and its order.

FROM is handled first, since it defines the names. Then stars are expanded, and each clause's expressions go to
`Operands`. The FROM clause is written last, when it is known which hidden columns the other clauses need. Each column
gets the name that it would have had in the user's own text.

Three clauses need more than rewritten expressions, because DuckDB compares sent values as structs:

- `group by v` groups by the value's number and text, without its kind. So 17 and "17" form one group, which shows 17.
- `select distinct` becomes a query around this one that groups by all columns, or else a `distinct on`.
- `order by v` becomes several keys, which put numbers before texts.

Those keys repeat an item's SQL. An item such as `random()` would then be computed anew, so it is sorted by its position
or in a query around this one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from zbroker.data.queries.idioms.forms import translated_item
from zbroker.data.queries.idioms.short_names import short_name
from zbroker.data.queries.sent_values import parts
from zbroker.data.queries.sent_values.call_site import is_aggregate, is_random
from zbroker.data.queries.sent_values.from_clauses import FromClause, of_query
from zbroker.data.queries.sent_values.operands import Operands
from zbroker.data.queries.sent_values.parts import when
from zbroker.data.queries.sent_values.scopes import Column, Groups, Query, Rewriting, Scope
from zbroker.data.queries.sent_values.stars import Stars
from zbroker.data.queries.sent_values.syntax import known, own_nodes, position, shape_of
from zbroker.data.queries.sent_values.values import UNKNOWN_TYPE, Value, of_parts
from zbroker.data.queries.statement import Node, identifier


def select_all(rewriting: Rewriting, query: Query, modifiers: Sequence[Node], *, is_distinct: bool) -> Node:
    """Returns a SELECT of a query's rows. Unlike `distinct`, grouping knows that 17 and "17" are one value."""
    node = rewriting.syntax.parse("select * group by all" if is_distinct else "select *")
    return node | {"from_table": of_query(query), "modifiers": list(modifiers)}


class Select:
    """Rewrites one SELECT. `scope` already has the queries that its `with` defines."""

    def __init__(self, rewriting: Rewriting, scope: Scope, node: Node) -> None:
        self._rewriting = rewriting
        self._syntax = rewriting.syntax
        self._node = node
        self._pending = FromClause(rewriting, scope).add(node["from_table"])
        self._stars = Stars(rewriting, scope, Operands(rewriting, scope).value)
        self._items = [one for item in node["select_list"] for one in self._stars.expanded(item)]
        self._names = [item["alias"] or self._name(item, scope) for item in self._items]
        for item, name in zip(self._items, self._names, strict=True):
            if not item["alias"] and item["class"] != "COLUMN_REF":
                scope.short_names[name] = short_name(item, rewriting.source).casefold()
        written = [one for one in node["select_list"] if one["class"] != "STAR"]
        aliases = {one["alias"].casefold() for one in written}
        self._scope = replace(
            scope,
            aliases={one["alias"].casefold(): one for one in self._items if one["alias"].casefold() in aliases - {""}},
        )

    def query(self) -> Query:
        """Returns the query, rewritten."""
        node: Node = self._node | {"cte_map": {"map": []}}
        if node["where_clause"]:
            conditions = map(
                Operands(self._rewriting, self._scope).condition, self._stars.expanded(node["where_clause"])
            )
            node["where_clause"] = self._rewriting.size_limit.as_filter(conditions)
        node |= self._grouping()
        values = [self._item_value(number) for number in range(len(self._items))]
        operands = Operands(self._rewriting, self._scope)
        for name in ("having", "qualify"):
            if node[name]:
                node[name] = self._syntax.node(operands.condition(node[name]))
        named = zip(values, self._names, strict=True)
        node["select_list"] = [self._syntax.node(f"{value.sql} as {identifier(name)}") for value, name in named]
        is_distinct = any(_is_distinct(one) for one in node["modifiers"]) and any(one.is_sent for one in values)
        # Sort keys would compute a random item again, with another result. So a query around this one sorts it.
        is_drawn = any(value.needs_rank and is_random(item) for value, item in zip(values, self._items, strict=True))
        is_wrapped = is_distinct or (is_drawn and all(one["type"] != "DISTINCT_MODIFIER" for one in node["modifiers"]))
        modifiers = [self._by_positions(one) for one in node["modifiers"] if is_wrapped and not _is_distinct(one)]
        if not all(map(self._needs_only_items, own_nodes([one.get("orders") for one in modifiers]))):
            keys = {"distinct_on_targets": [position(number + 1) for number in range(len(values))]}
            node["modifiers"] = [one | keys if _is_distinct(one) else one for one in node["modifiers"]]
            is_wrapped = False
        node["modifiers"] = [] if is_wrapped else [self._modifier(one, values) for one in node["modifiers"]]
        node["from_table"] = self._pending()
        query = Query(self._syntax.query_text(node), list(map(Column, self._names, values)))
        if not is_wrapped:
            return query
        outer = select_all(self._rewriting, query, modifiers, is_distinct=is_distinct)
        return self._rewriting.query(outer, self._scope)

    def _needs_only_items(self, node: Node) -> bool:
        """Returns whether a node of `order by` means the same in a query around this one."""
        if "column_names" in node:
            return node["column_names"][0].casefold() in map(str.casefold, self._names)
        return not is_aggregate(node) and node.get("class") not in ("WINDOW", "SUBQUERY")

    def _name(self, item: Node, scope: Scope) -> str:
        if item["class"] == "POSITIONAL_REFERENCE" and item["index"] <= len(scope.columns):
            return scope.columns[int(item["index"]) - 1].name
        if item["class"] != "COLUMN_REF":
            return self._syntax.text(item)
        columns, rest = scope.find(item["column_names"])
        return columns[0].name if columns and not rest else str(item["column_names"][-1])

    def _item_value(self, number: int) -> Value:
        earlier = {one["alias"].casefold(): one for one in self._items[:number]}
        aliases = {name: item for name, item in earlier.items() if name in self._scope.aliases}
        item = translated_item(self._items[number], self._rewriting)
        return Operands(self._rewriting, replace(self._scope, aliases=aliases)).value(item)

    def _item_number(self, key: Node, *, prefers_columns: bool = False) -> int | None:
        """Returns the item of the select list that an entry of `group by` or `order by` means."""
        if key["class"] == "CONSTANT" and key["literal"]["kind"] == "INTEGER":
            number = int(key["literal"]["text"])
            return number - 1 if 0 < number <= len(self._items) else None
        if key["class"] == "POSITIONAL_REFERENCE" and not prefers_columns:
            return self._item_number(position(key["index"]))
        names = key.get("column_names", ())
        if len(names) != 1 or (prefers_columns and self._scope.find(names)[0]):
            return None
        found = [number for number, name in enumerate(self._names) if name.casefold() == names[0].casefold()]
        if not found and not self._is_visible(names):
            short = self._scope.short_names
            found = [number for number, name in enumerate(self._names) if short.get(name) == names[0].casefold()]
            self._rewriting.is_changed |= len(found) == 1
        aliased = [
            number for number in found if self._items[number]["alias"] and self._items[number]["class"] != "KNOWN"
        ]
        return aliased[-1] if aliased else found[0] if len(found) == 1 else None

    def _is_visible(self, names: Sequence[str]) -> bool:
        """Returns whether a name means a column of the tables that the grouping has left."""
        columns, groups = self._scope.find(names)[0], self._scope.groups
        return bool(columns) and (groups is None or columns[0].value.sql in groups.by_sql)

    def _grouping(self) -> Node:
        """Returns the clauses of `group by`, and tells the scope which keys there are."""
        node = self._node
        entries, sets = node["group_expressions"], node["group_sets"]
        if node["aggregate_handling"] == "FORCE_AGGREGATES":
            entries = [position(number) for number, item in enumerate(self._items, 1) if self._is_key(item)]
            sets = [list(range(len(entries)))] if entries else []
        if not entries and not any(map(is_aggregate, own_nodes([self._items, node["having"]]))):
            return {}
        groups = Groups()
        keys: list[Node] = []
        places = []
        for entry in entries:
            own = self._group_keys(entry, groups)
            places.append(range(len(keys), len(keys) + len(own)))
            keys += own
        self._scope = replace(self._scope, groups=groups)
        sets = [[place for one in chosen for place in places[one]] for chosen in sets]
        return {"group_expressions": keys, "group_sets": sets, "aggregate_handling": "STANDARD_HANDLING"}

    def _group_keys(self, entry: Node, groups: Groups) -> list[Node]:
        """Returns the keys for an entry. Of 17 and "17", the group shows 17."""
        number = self._item_number(entry, prefers_columns=True)
        written = entry if number is None else self._items[number]
        value = Operands(self._rewriting, self._scope).value(entry) if number is None else self._item_value(number)
        shown = value.but(add_column=None, known_parts=None, unfiltered=None)
        keys = [self._syntax.node(value.sql) if number is None else position(number + 1)]
        if value.is_sent:
            n, t = f"({value.parts.n})", f"({value.parts.t})"
            k = when(f"{n} is not null or {t} is not null", f"min({value.parts.k})")
            shown = of_parts(parts.of_members(n, t, k), value.kinds, value.origin).but(is_exact=value.is_exact)
            keys = [self._syntax.node(n), self._syntax.node(t)]
            groups.keys[shown.sql] = t
        groups.by_sql[value.sql] = shown
        if written["class"] not in ("COLUMN_REF", "CONSTANT"):
            groups.by_shape[shape_of(written)] = shown
        return keys

    def _is_key(self, item: Node) -> bool:
        """Returns whether `group by all` groups by an item."""
        nodes = list(self._with_aliased(item, frozenset()))
        if any(
            is_aggregate(one) or one.get("class") == "WINDOW" or one.get("type") == "GROUPING_FUNCTION" for one in nodes
        ):
            return False
        columns = (one for one in nodes if "column_names" in one)
        has_column = any(
            self._scope.find(one["column_names"])[0] or self._scope.tables_named(one["column_names"]) for one in columns
        )
        return has_column or any(one.get("class") in ("KNOWN", "POSITIONAL_REFERENCE") for one in nodes)

    def _with_aliased(self, item: Node, seen: frozenset[str]) -> list[Node]:
        """Returns an item's nodes, and those of the items that it names."""
        nodes = list(own_nodes(item))
        for names in [one["column_names"] for one in nodes if "column_names" in one]:
            name = names[0].casefold()
            if name in self._scope.aliases.keys() - seen and not self._scope.find(names)[0]:
                nodes += self._with_aliased(self._scope.aliases[name], seen | {name})
        return nodes

    def _modifier(self, modifier: Node, values: Sequence[Value]) -> Node:
        operands = Operands(self._rewriting, self._scope)

        def value_of(key: Node) -> tuple[Value, Node | None]:
            is_collated = key["class"] == "COLLATE"
            number = self._item_number(key["child"] if is_collated else key)
            if number is not None and is_random(self._items[number]):  # any key but the position would draw again
                place = position(number + 1)
                return Value("", UNKNOWN_TYPE), key | {"child": place} if is_collated else place
            if number is not None and is_collated:
                return operands.value(key | {"child": known(values[number])}), None
            return (operands.value(key), None) if number is None else (values[number], position(number + 1))

        if modifier["type"] == "DISTINCT_MODIFIER":
            found = map(value_of, modifier["distinct_on_targets"])
            keys = [
                self._syntax.node(one.key) if one.is_sent else place or self._syntax.node(one.sql)
                for one, place in found
            ]
            return modifier | {"distinct_on_targets": keys}
        if modifier["type"] != "ORDER_MODIFIER":
            limits = {name: operands.value(modifier[name]) for name in ("limit", "offset") if modifier.get(name)}
            return modifier | {name: self._syntax.node(one.number().sql) for name, one in limits.items()}
        orders = []
        for order in self._spelt_out(modifier["orders"]):
            value, place = value_of(order["expression"])
            if value.needs_rank:
                orders += [
                    entry | {"expression": self._syntax.node(sql)} for entry, sql in operands.orders(order, value)
                ]
            else:
                orders.append(order | {"expression": place or self._syntax.node(value.sql)})
        return modifier | {"orders": orders}

    def _spelt_out(self, orders: Sequence[Node]) -> list[Node]:
        """Returns `order by all` and `order by columns(…)` with an entry for each column."""
        star = orders[0]["expression"]
        if star["class"] == "STAR" and star["expr"] is None:
            return [orders[0] | {"expression": position(number + 1)} for number in range(len(self._items))]
        return [order | {"expression": one} for order in orders for one in self._stars.expanded(order["expression"])]

    def _by_positions(self, modifier: Node) -> Node:
        """Returns a modifier whose order refers to the select list by positions, as far as it can."""
        if modifier["type"] != "ORDER_MODIFIER":
            return modifier
        shapes = list(map(shape_of, self._items))
        orders = []
        for order in self._spelt_out(modifier["orders"]):
            key = order["expression"]
            number = shapes.index(shape_of(key)) if shape_of(key) in shapes else None
            number = number if self._item_number(key) is None else self._item_number(key)
            orders.append(order if number is None else order | {"expression": position(number + 1)})
        return modifier | {"orders": orders}


def _is_distinct(modifier: Node) -> bool:
    return modifier["type"] == "DISTINCT_MODIFIER" and not modifier["distinct_on_targets"]
