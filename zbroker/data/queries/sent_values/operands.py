"""Rewrites an expression of a query, so that each of its operations follows the rule for untidy JSON.

This is the recursive core of the rewriter. `Operands.value` takes a node of the syntax tree, rewrites its children, and
returns a `Value`: the new SQL, with its type and what else is known. It resolves names itself, because it has to know
which field each name means. The rules for single operations are in `comparisons`, `casts` and `inside`, and calls go to
`CallSite`. For `air.celsius > 90`, it finds the column `air`, extracts the member from its JSON, and compares that
member's number with 90.

Whenever the user's own text might give another answer than the new SQL, `Rewriting.is_changed` must be set. If nothing
sets it, DuckDB runs the user's text. A node that is not known here raises `Unsupported`.

After `group by`, an expression that equals a key is replaced by that key's value, as DuckDB requires.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from zbroker.data.queries.expressions import function_of
from zbroker.data.queries.idioms import forms, functions, refusals
from zbroker.data.queries.sent_values import casts, comparisons, inside, parts
from zbroker.data.queries.sent_values.call_site import CallSite, is_random
from zbroker.data.queries.sent_values.parts import Kind
from zbroker.data.queries.sent_values.scopes import Rewriting, Scope, Unsupported
from zbroker.data.queries.sent_values.syntax import known, operand, shape_of
from zbroker.data.queries.sent_values.values import NULL_TYPE, TEXTS, UNKNOWN_TYPE, Takes, Value, of_parts
from zbroker.data.queries.statement import Node, identifier

_BIGINT_DIGITS = 18
"""Every whole number of up to so many digits fits a BIGINT."""
_CLOCKS = {
    "current_date": "today()",
    "current_time": "get_current_time()",
    "current_timestamp": "now()",
    "localtime": "current_localtime()",
    "localtimestamp": "current_localtimestamp()",
}
"""These names become calls, since DuckDB would take one for the alias that the rewritten query gives its column."""


class Operands:
    """Rewrites the expressions at one place of a query, where the names of `scope` are visible."""

    def __init__(self, rewriting: Rewriting, scope: Scope) -> None:
        self._rewriting = rewriting
        self._scope = scope
        self._syntax = rewriting.syntax

    def value(self, node: Node) -> Value:
        """Returns an expression, rewritten."""
        groups = self._scope.groups
        if groups and groups.by_shape and (key := groups.by_shape.get(shape_of(node))):
            return key
        value = self._rewritten(forms.translated(node, self._rewriting))
        self._rewriting.is_changed |= value.known_parts is not None
        self._rewriting.size_limit.check_expression(value.sql)
        return groups.by_sql.get(value.sql, value) if groups else value

    def condition(self, node: Node) -> str:
        """Returns an expression as a condition."""
        value = self.value(node)
        return self._rewriting.track_change(value.truth, value.sql)

    def orders(self, order: Node, value: Value) -> list[tuple[Node, str]]:
        """Returns the entries of `order by` that sort a value, each with its expression."""
        if not value.needs_rank:
            return [(order, value.sql)]
        self._rewriting.is_changed = True
        nulls = [(order | {"type": "DESCENDING"}, f"({value.present} is null)")] * ("FIRST" in order["null_order"])
        return [*nulls, *((order | {"null_order": "NULLS LAST"}, key) for key in value.sort_keys)]

    def within(self, **changes: object) -> Operands:
        """Returns the same place with other attributes of its scope."""
        return Operands(self._rewriting, replace(self._scope, **changes))  # type: ignore[arg-type]

    def _rewritten(self, node: Node) -> Value:
        match node["class"]:
            case "KNOWN":
                value: Value = node["value"]
                return value
            case "COLUMN_REF":
                return self._named(node["column_names"])
            case "POSITIONAL_REFERENCE" if node["index"] <= len(self._scope.columns):
                return self._scope.columns[int(node["index"]) - 1].value
            case "CONSTANT":
                return self._constant(node)
            case "PARAMETER":
                return self._parameter(node["identifier"])
            case "CAST":
                return self._cast(node)
            case "CASE":
                return self._case(node)
            case "COLLATE":
                value = self.value(node["child"])
                text = self._syntax.filled(node | {"child": operand(0)}, [value.text])
                return Value(f"({text})", "VARCHAR")
            case "SUBQUERY":
                return self._subquery(node)
            case "FUNCTION" | "WINDOW":
                return self._call(node)
            case "LAMBDA" if node["syntax_type"] == "SINGLE_ARROW":
                return self._call(self._syntax.call_of("json_extract", [node["lhs"], node["expr"]]))
            case "COMPARISON" | "BETWEEN" | "CONJUNCTION":
                return Value(f"({self._test(node)})", "BOOLEAN")
            case "OPERATOR":
                return self._operator(node)
        raise Unsupported(node["class"].lower().replace("_", " "))

    def _named(self, names: Sequence[str]) -> Value:
        scope: Scope | None = self._scope
        while scope is not None:
            if found := self._found_in(scope, names):
                value, rest = found
                for name in rest:
                    value = self.step(value, casts.text_literal(name))
                    value = scope.groups.by_sql.get(value.sql, value) if scope.groups else value
                return value
            scope = scope.outer
        value = Value(_CLOCKS.get(".".join(names).lower()) or ".".join(map(identifier, names)), self._syntax.type_of)
        if value.type == UNKNOWN_TYPE:
            self._rewriting.miss(".".join(names))
        return value

    def _found_in(self, scope: Scope, names: Sequence[str]) -> tuple[Value, Sequence[str]] | None:
        """Returns what the beginning of a dotted name means in one scope, and the remaining names; None if nothing."""
        first = names[0].casefold()
        if first in scope.variables:
            return scope.variables[first], names[1:]
        columns, rest = scope.find(names)
        grouped = scope.groups.by_sql.get(columns[0].value.sql) if columns and scope.groups else None
        # Behind the grouping, a column that is no key is gone, and its name is free for an alias.
        is_gone = scope.groups is not None and grouped is None and len(names) == 1
        if first in scope.aliases and (not columns or is_gone):
            others = {name: item for name, item in scope.aliases.items() if name != first}
            value = Operands(self._rewriting, replace(scope, aliases=others)).value(scope.aliases[first])
            is_key = scope.groups is not None and value in scope.groups.by_sql.values()
            if is_random(scope.aliases[first]) and not is_key:  # as in DuckDB, since it would be drawn again
                self._rewriting.unknown_names.append(
                    f'Binder Error: Alias "{names[0]}" has a random value; compute it in a subquery to use it again'
                )
            return value, names[1:]
        if len(columns) > 1:
            self._rewriting.unknown_names.append(
                f'Binder Error: Ambiguous reference to column name "{columns[0].name}"'
            )
        if columns:
            self._rewriting.is_changed |= columns[0].is_renamed or columns[0].value.is_sent
            return grouped or columns[0].value, rest
        if len(names) == 1 and (tables := scope.tables_named(names)):
            members = [known(one.value, one.name) for one in tables[0].columns if not one.is_hidden]
            self._rewriting.is_changed |= len(members) < len(tables[0].columns)
            return Operands(self._rewriting, scope)._call(self._syntax.call_of("struct_pack", members)), []
        return None

    def _constant(self, node: Node) -> Value:
        kind, text = node["literal"]["kind"], node["literal"].get("text", "")
        if kind == "STRING":
            return casts.text_literal(text)
        if kind == "NULL_LITERAL":
            return Value("NULL", NULL_TYPE)
        if kind == "INTEGER" and text.isdecimal() and len(text) <= _BIGINT_DIGITS:
            # The type is known here. Asking DuckDB for each literal of a long list would be slow.
            return Value(f"({text})", "INTEGER" if int(text) < 2**31 else "BIGINT", text)
        if kind in ("INTEGER", "NUMERIC", "BOOLEAN"):
            return Value(f"({text})", "BOOLEAN" if kind == "BOOLEAN" else self._syntax.type_of, text.replace("_", ""))
        return Value(f"({self._syntax.text(node)})", self._syntax.type_of)

    def _parameter(self, name: str) -> Value:
        if name.casefold() not in self._rewriting.parameters:
            raise Unsupported(f"the placeholder ${name} without a value")
        given = self._rewriting.parameters[name.casefold()]
        if type(given) is str and "\0" not in given:
            return casts.text_literal(given)
        if type(given) in (int, bool):
            return Value(f"({given})", self._syntax.type_of, str(given).lower())
        [(sql_type,)] = self._syntax.connection.execute("select typeof(?)", [given]).fetchall()
        token = self._syntax.standing_for(f"${name.casefold()}", sql_type)
        return Value(f"({token})", sql_type, str(given) if isinstance(given, float) else None)

    def _cast(self, node: Node) -> Value:
        value = self.value(node["child"])
        word = "try_cast" if node["try_cast"] else "cast"
        written = node.get("type_expr") or {"children": True}
        if not written["children"] and written["type_name"].upper() == "DECIMAL":
            self._rewriting.is_changed = True
            return casts.with_all_digits(value, word)
        null = self._syntax.filled(node | {"child": operand(0)}, ["NULL"])
        target = self._syntax.type_of(null)
        if target == UNKNOWN_TYPE or target.startswith(("ENUM", "UNION")):
            return Value(self._syntax.filled(node | {"child": operand(0)}, [value.spelt]), target)
        plain = f"({word}({value.sql} as {target}))"
        if target == "FLOAT" and not written["children"]:  # DuckDB's tree has the same name for `real`
            is_bare = re.match(rb"float\b", self._rewriting.sql.encode()[written["query_location"] :], re.IGNORECASE)
            target = "DOUBLE" if is_bare else target
        if target == "VARCHAR":
            value = functions.spelt(value, node, self._rewriting)
        elif target == "TIME" and value.type == functions.INSTANT:
            value = Value(f"({value.sql}::timestamp)", "TIMESTAMP")
        elif target == "DATE" and function_of(node["child"]) == "date_trunc":  # the day is the same with a zone
            self._rewriting.redefined.pop(node["child"].get("query_location"), None)
        result = casts.cast(value, target, word)
        self._rewriting.track_change(result.sql, plain)
        return result

    def _case(self, node: Node) -> Value:
        checks = node["case_checks"]
        tests = [self.condition(one["when_expr"]) for one in checks]
        values = self._merged([*(one["then_expr"] for one in checks), node["else_expr"]])
        branches = " ".join(f"when {test} then {value.sql}" for test, value in zip(tests, values, strict=False))
        sql = f"(case {branches} else {values[-1].sql} end)"
        # Without an origin, no note counts left-out values. The user's own conditions may have dealt with them.
        return comparisons.one_of(sql, values, self._syntax.type_of).but(origin=None)

    def _merged(self, nodes: Sequence[Node]) -> list[Value]:
        given = list(map(self.value, nodes))
        values = comparisons.merged(given)
        self._rewriting.is_changed |= [one.sql for one in values] != [one.sql for one in given]
        return values

    def _compared(self, a: Value, operator: str, b: Value) -> str:
        if b.constant is not None and a.type == functions.INSTANT:
            refusals.check_time(b.constant)
        return self._rewriting.track_change(comparisons.compare(a, operator, b), f"({a.sql} {operator} {b.sql})")

    def _test(self, node: Node) -> str:
        if node["type"] == "CONJUNCTION_OR":
            return self._any_of(node["children"])
        if node["class"] == "CONJUNCTION":
            return " AND ".join(map(self.condition, node["children"]))
        if node["class"] == "COMPARISON":
            return self._compared(
                self.value(node["left"]), comparisons.OPERATORS[node["type"]], self.value(node["right"])
            )
        value, lower, upper = (self.value(node[name]) for name in ("input", "lower", "upper"))
        tests = [self._compared(value, ">=", lower), self._compared(value, "<=", upper)]
        is_plain = tests == [f"({value.sql} >= {lower.sql})", f"({value.sql} <= {upper.sql})"]
        return f"{value.sql} between {lower.sql} and {upper.sql}" if is_plain else " and ".join(tests)

    def _any_of(self, conditions: Sequence[Node]) -> str:
        """Returns an `or`, in which `x = 1 or x = 2` costs as little as `x in (1, 2)`."""
        tests = []
        sought: dict[str, tuple[Value, list[Value]]] = {}
        for one in conditions:
            is_equality = one["type"] == "COMPARE_EQUAL" and not self._scope.groups  # there it may be a key as a whole
            if is_equality and (one["left"]["class"], one["right"]["class"]) == ("COLUMN_REF", "CONSTANT"):
                field, literal = self.value(one["left"]), self.value(one["right"])
                if comparisons.needs_rule_to_equal(field, literal):
                    sought.setdefault(field.sql, (field, []))[1].append(literal)
                    continue
            tests.append(self.condition(one))
        self._rewriting.is_changed |= bool(sought)
        return " OR ".join([*(f"({comparisons.equals_any(*one)})" for one in sought.values()), *tests])

    def _operator(self, node: Node) -> Value:
        children = node["children"]
        match node["type"]:
            case "OPERATOR_NOT":
                return Value(f"(not {self.condition(children[0])})", "BOOLEAN")
            case "OPERATOR_IS_NULL" | "OPERATOR_IS_NOT_NULL" as name:
                return Value(f"({self.value(children[0]).present} is {'not ' * ('NOT' in name)}null)", "BOOLEAN")
            case "OPERATOR_COALESCE":
                values = self._merged(children)
                for origin in filter(None, (one.origin for one in values)):
                    if any(one.origin in origin.steps.values() for one in values):  # as in `coalesce(v[1], v)`
                        origin.takes.discard(Takes.LISTS)
                return comparisons.one_of(
                    f"coalesce({', '.join(one.sql for one in values)})", values, self._syntax.type_of
                )
            case "COMPARE_IN" | "COMPARE_NOT_IN" as name:
                return Value(f"({'not ' * ('NOT' in name)}({self._is_in(*map(self.value, children))}))", "BOOLEAN")
            case "STRUCT_EXTRACT" | "ARRAY_EXTRACT":
                return self.step(*map(self.value, children))
            case "ARRAY_CONSTRUCTOR":
                return self._call(self._syntax.call_of("list_value", children))
            case "ARRAY_SLICE":
                return self._slice(node)
            case "OPERATOR_TRY":
                value = self.value(children[0])
                return value.elsewhere(f"try({value.sql})")
            case "GROUPING_FUNCTION":
                keys = self._scope.groups.keys if self._scope.groups else {}
                operands = (keys.get(one.sql, one.sql) for one in map(self.value, children))
                return Value(self._syntax.standing_for(f"grouping({', '.join(operands)})", "BIGINT"), "BIGINT")
        raise Unsupported(node["type"].lower().replace("_", " "))

    def _is_in(self, value: Value, *others: Value) -> str:
        literals = [one for one in others if comparisons.needs_rule_to_equal(value, one)]
        tests = [self._compared(value, "=", one) for one in others if not comparisons.needs_rule_to_equal(value, one)]
        if literals:
            self._rewriting.is_changed = True
            return " or ".join([f"({comparisons.equals_any(value, literals)})", *tests])
        if tests == [f"({value.sql} = {one.sql})" for one in others]:
            return f"{value.sql} in ({', '.join(one.sql for one in others)})"
        return " or ".join(tests)

    def step(self, value: Value, step: Value) -> Value:
        """Returns `value[step]` or `value.step`: a member of an object or a struct, or an item of a list."""
        if value.is_null:
            return value
        is_name = step.kinds == TEXTS or step.is_sent
        if not value.type_may_vary or (value.type == "VARCHAR" and value.origin is None and not is_name):
            sql = f"({value.sql})[{self._rewriting.track_change(_key_in(value, step), step.sql)}]"
            return (
                value.item(sql)
                if value.is_list
                else Value(sql, self._syntax.type_of, is_from_field=value.is_from_field)
            )
        self._rewriting.is_changed = True
        if step.constant is not None and (is_name or step.constant.lstrip("-").isdigit()):
            return inside.member(value, step.constant) if is_name else inside.item(value, int(step.constant))
        if step.kinds == TEXTS:
            return inside.computed_member(value, step.sql)
        items = inside.items(value.but(origin=None) if is_name else value)
        item = items.item(f"({items.sql})[try_cast({step.number().sql} as bigint)]")
        return (
            item.elsewhere(f"coalesce({inside.computed_member(value, step.text).sql}, {item.sql})") if is_name else item
        )

    def _slice(self, node: Node) -> Value:
        """Returns `value[a:b]`: some of a list's items, or a part of any other value's text."""
        value = self.value(node["children"][0])
        # DuckDB's tree has an empty list for a limit that is left out.
        limits = [
            "" if function_of(one) == "list_value" else self.value(one).number().sql for one in node["children"][1:]
        ]
        limits[1] = limits[1] or ("-" if len(limits) > 2 else "")
        brackets = f"[{':'.join(limits)}]"
        if not value.type_may_vary or Kind.LIST not in value.kinds:
            sql = f"({self._rewriting.track_change(value.text, value.sql)}){brackets}"
            return (
                value.elsewhere(sql)
                if value.is_list
                else Value(sql, self._syntax.type_of, is_from_field=value.is_from_field)
            )
        self._rewriting.is_changed = True
        items = f"to_json(({inside.items_json(value.parts.inside)}){brackets}::json[])::varchar"
        text = items if len(limits) > 2 else f"to_json({value.text}{brackets})::varchar"
        kind = f"({value.parts.k})"
        found = f"case when {kind} = {Kind.LIST:d} then {items} when {kind} < {Kind.LIST:d} then {text} end"
        return of_parts(parts.parts_of(found, parts.of_json))

    def _subquery(self, node: Node) -> Value:
        query = self._rewriting.query(node["subquery"]["node"], self._scope)
        first = query.columns[0].value
        if node["subquery_type"] == "SCALAR":
            return first.elsewhere(f"({self._syntax.standing_for(f'({query.sql})', first.type)})")
        if node["subquery_type"] != "ANY":
            sql = f"{'not ' * ('NOT' in node['subquery_type'])}exists ({query.sql})"
            return Value(f"({self._syntax.standing_for(sql, 'BOOLEAN')})", "BOOLEAN")
        operator = comparisons.OPERATORS[node["comparison_type"]]
        child = self.value(node["child"])
        sought = child.row if len(child.row) == len(query.columns) > 1 else (child,)
        found = [one.value.elsewhere(f"zb__found{number}") for number, one in enumerate(query.columns)]
        table = f"({query.sql}) as zb__found({', '.join(one.sql for one in found)})"
        if operator in comparisons.BY_SIZE and comparisons.may_compare_texts(child, found[0]):
            self._rewriting.is_changed = True
            test = comparisons.compare(child, operator, found[0])
            sql = f"true = any (select {test} from (select distinct * from {table}))"
            return Value(f"({self._syntax.standing_for(sql, 'BOOLEAN')})", "BOOLEAN")
        pairs = [comparisons.comparable(a, operator, b) for a, b in zip(sought, found, strict=False)]
        left, right = (", ".join(side) for side in zip(*pairs, strict=True))
        self._rewriting.is_changed |= pairs != [(a.sql, b.sql) for a, b in zip(sought, found, strict=False)]
        rows = f"select {right} from {table}"
        return Value(f"({self._syntax.standing_for(f'({left}) {operator} any ({rows})', 'BOOLEAN')})", "BOOLEAN")

    def _call(self, node: Node) -> Value:
        return CallSite(self._rewriting, self._scope, self).value(node)


def _key_in(container: Value, step: Value) -> str:
    """Returns a step as the type that one of DuckDB's lists or maps takes."""
    if container.type.startswith("MAP(VARCHAR") and (container.is_from_field or step.type_may_vary):
        return step.sql if step.type == "VARCHAR" else step.parts.text  # a histogram of sent values has text keys
    if step.type_may_vary and step.type != "BIGINT" and container.is_list:
        return f"try_cast({step.number().sql} as bigint)"
    return step.number().sql if container.type.startswith("MAP") else step.spelt
