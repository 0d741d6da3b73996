"""Expands `*`, `columns(…)` and `air.*` into one expression for each column.

DuckDB would do that itself, but the rewriter needs each column separately, to apply the rule for untidy JSON to it.
Besides, the rewritten tables have generated names and hidden columns, which `*` must not show. `exclude`, `replace` and
`rename` are applied here. For a pattern or a lambda, DuckDB is asked which columns it picks.

For a field of JSON objects, `air.*` gives a column for each member that the records have. An `unnest` of structs or
objects is expanded too, since it also gives several columns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.sent_values import inside
from zbroker.data.queries.sent_values.casts import text_literal
from zbroker.data.queries.sent_values.parts import SENT
from zbroker.data.queries.sent_values.scopes import Column, Rewriting, Scope, Unsupported
from zbroker.data.queries.sent_values.syntax import column, counted_star, known, own_nodes, replaced
from zbroker.data.queries.sent_values.values import NeedsCast, Value
from zbroker.data.queries.statement import Node, identifier, literal


class Stars:
    """The stars in one place of a query.

    Args:
        value_of: rewrites an expression.
    """

    def __init__(self, rewriting: Rewriting, scope: Scope, value_of: Callable[[Node], Value]) -> None:
        self._rewriting = rewriting
        self._scope = scope
        self._value_of = value_of

    def expanded(self, item: Node) -> Iterator[Node]:
        """Yields an expression once for each column of its star, with the column's name as its alias."""
        item = self._unpacked(item)
        counted = list(map(counted_star, own_nodes(item)))
        star = next((one for one in own_nodes(item) if _is_star(one, counted)), None)
        if star is None:
            yield from self._struct_members(item) or self._unnested_members(item) or [item]
        elif star is item or star["columns"]:
            for name, found in self._columns(star, item["alias"]):
                each = replaced(item, lambda node, found=found: found if _is_star(node, counted) else None)  # type: ignore[misc]
                yield each | {"alias": name}
        elif arguments_of(item)[:1] == [star]:  # as in `* like 'a%'`
            yield from (found | {"alias": name} for name, found in self._picked(item, star))
        else:
            raise Unsupported("this use of *")

    def _struct_members(self, item: Node) -> list[Node]:
        """Returns the `unnest` of one of DuckDB's structs as a column for each member."""
        if function_of(item) != "unnest" or not item["arguments"]:
            return []
        syntax, misses = self._rewriting.syntax, self._rewriting.unknown_names
        whole, *options = arguments_of(item)
        count = len(misses)
        value = self._value_of(whole)
        del misses[count:]  # the select list's own names are not known yet
        if "STRUCT" not in value.type.replace(SENT, "") or (value.is_list and not options):
            return []
        if value.is_list:
            whole, value = item | {"arguments": item["arguments"][:1]}, value.item("")
        members = syntax.columns_of(f"select unnest(null::{value.type})")
        if options:
            is_recursive = [syntax.text(one).lower() for one in options] == ["true"]
            is_flat = not any("STRUCT" in kind.replace(SENT, "") for _, kind in members)
            if not (is_recursive and is_flat) or value.is_list:
                raise Unsupported("this unnest of structs")
        return [
            syntax.call_of("struct_extract", [whole | {"alias": ""}, known(text_literal(name))]) | {"alias": name}
            for name, _ in members
        ]

    def _unnested_members(self, item: Node) -> list[Node]:
        """Returns `unnest(items, recursive := true)` as a column for each member of a field's items."""
        if function_of(item) != "unnest" or len(item["arguments"]) < 2:
            return []
        each = self._value_of(item | {"arguments": item["arguments"][:1]})
        names = self._rewriting.topics.members(each.origin) if each.is_sent and each.origin else []
        return [known(inside.member(each, name), name) for name in names]

    def _unpacked(self, tree: Any) -> Any:
        """Returns an expression with each `*columns(…)` as several operands."""
        if isinstance(tree, dict):
            return {key: one if key == "subquery" else self._unpacked(one) for key, one in tree.items()}
        if not isinstance(tree, list):
            return tree
        found = []
        for one in tree:
            inner = one.get("expression", one) if isinstance(one, dict) else {}
            if inner.get("type") != "OPERATOR_UNPACK":
                found.append(self._unpacked(one))
                continue
            columns = self.expanded(inner["children"][0])
            found += [each if inner is one else one | {"expression": each} for each in columns]
        return found

    def _columns(self, star: Node, alias: str) -> list[tuple[str, Node]]:
        if star["expr"] is None:
            return [(alias or name, found) for name, found in self._listed(star)]
        if star["expr"]["class"] == "STAR":
            return self._columns(star["expr"], alias)
        return self._picked(star | {"alias": alias}, star)

    def _picked(self, item: Node, star: Node) -> list[tuple[str, Node]]:
        """Has DuckDB pick the columns by a pattern or a lambda, from a row in which each has its number."""
        syntax = self._rewriting.syntax
        listed = self._listed(star)
        bare = star | {"relation_name": "", "exclude_list": [], "qualified_exclude_list": [], "replace_list": []}
        bare |= {"rename_list": []}
        text = syntax.text(replaced(item, lambda node: bare if node.get("class") == "STAR" else None))
        alias = f" as {identifier(item['alias'])}" if item["alias"] else ""
        row = ", ".join(f"{number} as {identifier(name)}" for number, (name, _) in enumerate(listed))
        picked = syntax.connection.sql(f"select {text}{alias} from (select {row})")
        [numbers] = picked.fetchall()
        return [
            (name if alias else listed[one][0], listed[one][1])
            for name, one in zip(picked.columns, numbers, strict=True)
        ]

    def _listed(self, star: Node) -> list[tuple[str, Node]]:
        columns = self._all_columns(star["relation_name"])
        excluded = [(name, "") for name in star["exclude_list"]]
        excluded += [(one["column"], one["table"]) for one in star["qualified_exclude_list"]]
        replacements = {one["key"].casefold(): one["value"] for one in star["replace_list"]}
        names = {one["key"]["column"].casefold(): one["value"] for one in star["rename_list"]}
        if unknown := {*(name.casefold() for name, _ in excluded), *replacements} - {
            one.name.casefold() for one in columns
        }:
            self._rewriting.miss(min(unknown))
        found = []
        for one in columns:
            name = one.name.casefold()
            if one.is_hidden and name not in replacements and name not in names:
                self._rewriting.is_changed = True
            elif not any(other.casefold() == name and self._is_in(one, table) for other, table in excluded):
                self._rewriting.is_changed |= one.is_renamed
                found.append((names.get(name, one.name), replacements.get(name) or known(one.value, name=one.name)))
        return found

    def _is_in(self, one: Column, table: str) -> bool:
        return not table or any(one in found.columns for found in self._scope.tables_named([table]))

    def _all_columns(self, relation: str) -> list[Column]:
        if not relation:
            if not self._scope.columns:
                raise Unsupported("* without a table")
            return self._scope.columns
        if tables := self._scope.tables_named([relation]):
            return tables[0].columns
        value = self._value_of(column(relation))
        if value.type.startswith("STRUCT") and not value.is_sent:
            names = [
                name for name, _ in self._rewriting.syntax.columns_of(f"select s.* from (select null::{value.type} s)")
            ]
            type_of = self._rewriting.syntax.type_of
            return [
                Column(
                    name,
                    Value(f"struct_extract({value.sql}, {literal(name)})", type_of, is_from_field=value.is_from_field),
                )
                for name in names
            ]
        if not value.type_may_vary:
            raise Unsupported(f"{relation}.*")
        if value.origin is None or not (names := self._rewriting.topics.members(value.origin)):
            raise NeedsCast(f"{relation}.* finds no field's objects; name the members, as in {relation}.name")
        self._rewriting.is_changed = True
        return [Column(name, inside.member(value, name)) for name in names]


def _is_star(node: Node, counted: list[Node | None]) -> bool:
    return node.get("class") == "STAR" and node not in counted
