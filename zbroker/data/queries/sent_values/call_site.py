"""Rewrites one function call of a query: its arguments, its lambdas, its filter, its orders and its window.

This is the step of the rewriter's walk that handles a call's syntax. It rewrites the arguments and clauses, and packs
them as a `Call`. It then asks two modules for the call's new SQL: first `idioms.functions`, which knows PostgreSQL's
idioms, and then `calls`, which applies the rule for untidy JSON. If neither has any, the call keeps its form. For
`avg(v) filter (ok)` with an untidy `v`, the result is the mean of the numbers in `v`, with the rewritten filter.

The new SQL may have an operand several times, so nested calls would grow exponentially. A long operand is therefore
replaced by a token while the call is rewritten, and is afterwards written only once. SQL has no local variables, so a
lambda serves as one: `f(LONG, LONG)` becomes, in short, `list_transform([LONG], lambda x: f(x, x))[1]`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Protocol

from zbroker.data.queries.expressions import RANDOM_FUNCTIONS, arguments_of, function_of
from zbroker.data.queries.idioms import functions
from zbroker.data.queries.sent_values import arithmetic, calls, casts, inside
from zbroker.data.queries.sent_values.aggregates import AGGREGATES, JOINS_TEXTS, LISTS, canonical
from zbroker.data.queries.sent_values.call import Call
from zbroker.data.queries.sent_values.parts import SENT
from zbroker.data.queries.sent_values.scopes import Rewriting, Scope, Unsupported
from zbroker.data.queries.sent_values.syntax import column, counted_star, known, operand, own_nodes, replaced, shape_of
from zbroker.data.queries.sent_values.values import UNKNOWN_TYPE, NeedsCast, Value
from zbroker.data.queries.statement import Node, nodes_in

_REPEATED_MAX = 3000
"""An operand with more characters of SQL is written only once, through a lambda. A shorter one is simply repeated."""
_SCHEMAS = ("main", "pg_catalog", "system")
_QUANTILES = ("quantile_cont", "quantile_disc")


class Place(Protocol):
    """Rewrites the expressions inside a call, with the names that are visible in the call's part of the query.

    `operands.Operands` implements it. That class uses this module, and so cannot be imported here.

    - `value` rewrites an expression, and `condition` returns the SQL of one that is used as a condition.
    - `orders` returns the entries of `order by` that sort a value by the rule, each with its SQL. It may take several.
    - `step` returns `value[step]`: a member of an object or a struct, or an item of a list.
    - `within` returns the same place with a changed `Scope`, for example one that has a lambda's variables.
    """

    def value(self, node: Node) -> Value: ...

    def condition(self, node: Node) -> str: ...

    def orders(self, order: Node, value: Value) -> list[tuple[Node, str]]: ...

    def step(self, value: Value, step: Value) -> Value: ...

    def within(self, **changes: object) -> Place: ...


def is_aggregate(node: Node) -> bool:
    """Returns whether a node calls an aggregate, and not as a window function."""
    return node.get("class") == "FUNCTION" and function_of(node) in AGGREGATES


def is_random(node: Node) -> bool:
    """Returns whether an expression may give another value if its SQL is repeated.

    Calls inside an aggregate do not count, because DuckDB computes equal aggregates once.
    """
    outside = replaced(node, lambda one: operand(0) if is_aggregate(one) else None)
    return not RANDOM_FUNCTIONS.isdisjoint(map(function_of, nodes_in(outside)))


class CallSite:
    """Rewrites the calls at one place of a query, such as its select list. `place` rewrites their operands."""

    def __init__(self, rewriting: Rewriting, scope: Scope, place: Place) -> None:
        self._rewriting = rewriting
        self._scope = scope
        self._place = place
        self._syntax = rewriting.syntax

    def value(self, written: Node) -> Value:
        """Returns a call, rewritten.

        Each change of the user's SQL has to set `Rewriting.is_changed`, directly or through `track_change`. If nothing
        sets it, DuckDB runs the user's own text, and the rewritten SQL is thrown away.
        """
        node = _with_member_names(self._without_receiver(written))
        name = function_of(node)
        # An aggregate's operands are computed for single rows, so they do not refer to the keys of `group by`.
        is_grouped = is_aggregate(node) and self._scope.groups
        site = CallSite(self._rewriting, self._scope, self._place.within(groups=None)) if is_grouped else self
        # As in PostgreSQL, `date_trunc` and `generate_series` take a date as a time with a zone.
        args = functions.with_dates_as_instants(node, site._arguments(node), self._rewriting)
        # These two functions mean the same as `a.b` and `a[1]`, which may read inside a field's JSON.
        is_step = name in ("struct_extract", "array_extract") and len(args) == 2
        if is_step and (args[0].type_may_vary or SENT in args[0].type):
            return self._place.step(*args)
        if node["distinct"] and node["class"] == "FUNCTION" and (listed := self._sorted_later(node, args)):
            return listed
        # Joining texts spells each operand. In `concat`, PostgreSQL spells a boolean t or f.
        if name in calls.CONCATENATIONS and not any(one.is_list for one in args):
            args = [functions.spelt(one, written, self._rewriting) for one in args]
            if name != "||":
                args = [functions.with_short_booleans(one, written, self._rewriting) for one in args]
        # `round(x, 2)` of an exact number shows two decimal places as text, even if DuckDB computes it as a double.
        places = functions.places_of(name, args)
        is_long = _repeats_long_sql(name, args)
        self._rewriting.is_changed |= is_long
        # A long `a + b + c + …` becomes one list of terms, which each further operator extends.
        if is_long and len(args) == 2 and (chain := arithmetic.continued(name, *args)):
            return chain
        args, once = self._shortened(args) if is_long else (args, {})
        clauses: list[str] = []
        node = site._with_clauses(node, clauses)

        def render(*operands: str, name: str = "", only: str = "") -> str:
            """Returns the call's SQL with other operands, and perhaps another name or a further filter, `only`."""
            return self._rendered(node, clauses, operands, name, only)

        call = Call(name, args, render, self._syntax.type_of, node["distinct"])
        plain = render(*call.operands)
        try:
            found = functions.rewritten(call) or calls.rewritten(call) or plain
        except NeedsCast as error:
            raise NeedsCast(f"{error}\nin {self._syntax.text(written)}") from None
        value = found if isinstance(found, Value) else Value(found, self._syntax.type_of)
        self._rewriting.track_change(value.sql, plain)
        self._rewriting.calls.append((written, value.sql))
        # Bare SQL says nothing about its result, so that inherits what is known about the operands.
        if not isinstance(found, Value):
            value = value.but(
                is_from_field=any(one.is_from_field for one in args),
                is_field_text=any(one.is_field_text for one in args),
                is_exact=any(one.is_exact for one in args),
                is_padded=any(one.is_padded for one in args),
                row=tuple(args) if name == "row" else (),
            )
        if once:
            value = value.elsewhere(self._syntax.with_operands_once(value.sql, once))
        if places:
            self._rewriting.places[f"({value.sql})"] = places
        return value.but(sql=f"({value.sql})")

    def _shortened(self, args: list[Value]) -> tuple[list[Value], dict[str, str]]:
        """Returns the operands as tokens, and each token's SQL."""
        short = [
            one if one.constant is not None or one.is_null else one.elsewhere(self._syntax.token(one.type))
            for one in args
        ]
        return short, {new.sql: old.sql for new, old in zip(short, args, strict=True) if new is not old}

    def _sorted_later(self, node: Node, args: Sequence[Value]) -> Value | None:
        """Rewrites `list(distinct x order by x)` or such a `string_agg` to sort afterwards; None for other calls.

        The rule sorts by other keys than `x` itself, which DuckDB refuses together with `distinct`.
        """
        orders, joins = node["order_bys"]["orders"], function_of(node) in JOINS_TEXTS
        if not orders or not (joins or function_of(node) in LISTS):
            return None
        if shape_of(orders[0]["expression"]) != shape_of(arguments_of(node)[0]):
            return None
        if not (args[0].needs_rank or (joins and args[0].spelt != args[0].sql)):
            return None
        self._rewriting.is_changed = True
        # `known` wraps a `Value` as a syntax node, so that the new call can be rewritten like one of the user's.
        listed = self._syntax.call_of("list", [known(args[0].sent)]) | {"distinct": True, "filter": node["filter"]}
        words = (
            "desc" if orders[0]["type"] == "DESCENDING" else "asc",
            "nulls first" if "FIRST" in orders[0]["null_order"] else "nulls last",
        )
        listed = self._syntax.call_of("list_sort", [listed, *(known(casts.text_literal(word)) for word in words)])
        name = known(casts.text_literal("string_agg"))
        return self.value(
            self._syntax.call_of("list_aggregate", [listed, name, *map(known, args[1:])]) if joins else listed
        )

    def _without_receiver(self, node: Node) -> Node:
        """Returns `upper(name)` for `name.upper()`."""
        *receiver, name = node["qualified_name"]["path"] or [""]
        if not receiver or receiver[0].lower() in _SCHEMAS:
            return node
        arguments = [{"name": "", "expression": column(*receiver)}, *node["arguments"]]
        return node | {"schema": "", "catalog": "", "qualified_name": {"path": [name]}, "arguments": arguments}

    def _arguments(self, node: Node) -> list[Value]:
        if star := counted_star(node):
            return [self._row_marker(star["relation_name"])]
        args: list[Value] = []
        for one in arguments_of(node):
            if one["class"] == "LAMBDA" and one["syntax_type"] != "SINGLE_ARROW" and args:
                self._rewriting.is_changed |= args[0].type_may_vary
                args[0] = inside.items(args[0])
                args.append(self._lambda(one, function_of(node), args[0]))
            else:
                args.append(self._place.value(one))
        return args

    def _row_marker(self, relation: str) -> Value:
        """Returns the operand for `count(t.*)`, which is null only where an outer join has found no row of `t`.

        `x is null` is never null by itself. But it is added as a column of the table, and so is computed before the
        join, which fills all columns of a missing row with nulls.
        """
        tables = self._scope.tables_named([relation])
        if not tables:
            raise Unsupported(f"count({relation}.*)")
        return Value(tables[0].add_column(f"({tables[0].columns[0].value.sql} is null)", "BOOLEAN"), "BOOLEAN")

    def _lambda(self, node: Node, function: str, items: Value) -> Value:
        """Rewrites a lambda over a list. Its parameters are one item, or two in a reduction, and then the index."""
        names = [one["column_names"][0] for one in own_nodes(node["lhs"]) if one.get("column_names")]
        item, place = items.item(""), Value("", "BIGINT")
        kinds = [item, item, place] if "reduce" in function else [item, place]
        variables = {
            name.casefold(): kind.elsewhere(self._syntax.token(kind.type, name))
            for name, kind in zip(names, kinds, strict=False)
        }
        body = self._place.within(variables={**self._scope.variables, **variables}).value(node["expr"])
        kept = body.sent if item.is_sent and "reduce" in function else body.storable
        sql = body.truth if "filter" in function else kept.sql
        self._rewriting.track_change(sql, body.sql)
        return Value(
            f"lambda {', '.join(one.sql for one in variables.values())}: {sql}",
            "LAMBDA",
            is_from_field=body.is_from_field,
        )

    def _with_clauses(self, node: Node, clauses: list[str]) -> Node:
        """Returns a call with placeholders in its filter, orders and window, and appends their SQL to `clauses`."""

        def placed(sql: str) -> Node:
            clauses.append(sql)
            return operand(len(clauses) - 1)

        def sorting(orders: Sequence[Node], *, takes_numbers: bool = False) -> Iterator[Node]:
            for order in orders:
                value = self._place.value(order["expression"])
                if takes_numbers and value.type_may_vary:
                    self._rewriting.track_change(value.number().sql, value.sql)
                    value = value.number()
                elif function_of(node) == "quantile_cont" and value.is_decimal:  # DuckDB would round the result
                    value = Value(self._rewriting.track_change(f"({value.sql}::double)", value.sql), "DOUBLE")
                elif function_of(node) == "mode" and not node["arguments"]:  # this key is the operand
                    yield order | {"expression": placed(self._rewriting.track_change(canonical(value).sql, value.sql))}
                    continue
                yield from (entry | {"expression": placed(sql)} for entry, sql in self._place.orders(order, value))

        node = dict(node)
        for name in ("filter", "filter_expr"):
            if node.get(name):
                node[name] = placed(self._place.condition(node[name]))
        if node["class"] == "FUNCTION":
            orders = sorting(node["order_bys"]["orders"], takes_numbers=function_of(node) in _QUANTILES)
            return node | {"order_bys": node["order_bys"] | {"orders": list(orders)}}
        for name in ("start_expr", "end_expr"):
            if node.get(name):
                node[name] = placed(self._place.value(node[name]).number().sql)
        has_range = any(re.fullmatch("EXPR_.*_RANGE", node[name]) for name in ("start", "end"))
        keys = map(self._place.value, node["partitions"])
        return node | {
            "partitions": [placed(one.key if one.is_sent else one.sql) for one in keys],
            "orders": list(sorting(node["orders"], takes_numbers=has_range or function_of(node) == "fill")),
            "arg_orders": list(sorting(node["arg_orders"])),
        }

    def _rendered(self, node: Node, clauses: Sequence[str], operands: Sequence[str], name: str, only: str) -> str:
        texts = [*clauses, *(one if one.startswith("lambda ") or _is_closed(one) else f"({one})" for one in operands)]
        arguments = [
            {"name": one["name"], "expression": operand(len(clauses) + number) | {"alias": one["expression"]["alias"]}}
            for number, one in enumerate(node["arguments"][: len(operands)])
        ]
        node = node | {"arguments": arguments}
        if name:
            node |= {"function_name": name, "qualified_name": {"path": [name]}}
        if only:
            key = "filter" if node["class"] == "FUNCTION" else "filter_expr"
            own = f" and {self._syntax.filled(node[key], texts)}" if node[key] else ""
            node[key] = operand(len(texts))
            texts.append(f"({only}){own}")
        text = self._syntax.filled(node, texts)
        return text[1:-1] if node.get("is_operator") and text[0] == "(" and len(operands) == 2 else text


def _repeats_long_sql(name: str, args: Sequence[Value]) -> bool:
    """Returns whether a call would spell a long operand several times."""
    if name not in calls.REPEATS_OPERANDS or all(len(one.sql) <= _REPEATED_MAX for one in args):
        return False
    calculates = name in arithmetic.OPERATORS
    follows_rule = any(one.is_sent or (calculates and one.type_may_vary and not one.is_native_number) for one in args)
    return follows_rule and all(one.type != UNKNOWN_TYPE for one in args)


def _with_member_names(node: Node) -> Node:
    """Returns `struct_pack(a := a)` for `struct_pack(a)`, since the rewritten column has another name."""
    if function_of(node) != "struct_pack":
        return node
    arguments = []
    for one in node["arguments"]:
        given = one["expression"]
        name = one["name"] or given["alias"] or given.get("column_names", [given.get("name", "")])[-1]
        arguments.append({"name": name, "expression": given | {"alias": name}})
    return node | {"arguments": arguments}


def _is_closed(sql: str) -> bool:
    """Returns whether SQL is a name or a text literal, and so needs no parentheses as an operand."""
    return sql.isidentifier() or re.fullmatch(r"'(?:[^']|'')*'", sql) is not None
