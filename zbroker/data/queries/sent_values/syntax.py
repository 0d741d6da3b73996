"""Answers the rewriter's questions through DuckDB: it parses SQL, prints syntax trees, and finds expressions' types.

The rewriter builds SQL as text, and needs the type of each piece before the whole query exists. So in rewritten SQL, a
*token* such as `zb__7_price` stands for a column, a subquery or a placeholder. Each token has a type. To find the type
of `zb__7_price * 2`, DuckDB binds it over a row of typed nulls, without any table.

A token can also stand for finished SQL (`standing_for`). That lets such SQL be put into a syntax tree, which DuckDB
then prints. `expanded` finally replaces those tokens with their SQL. Within one `Syntax`, each token is unique, and its
type never changes.

DuckDB's answers are cached for the process's later queries, since a dashboard asks the same again with other times.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import duckdb

from zbroker.data.queries.sent_values.values import UNKNOWN_TYPE, Value
from zbroker.data.queries.statement import Node, syntax_tree

ANSWERS_MAX = 2000
"""The cache is emptied when it has so many answers. Together with `_ANSWER_MAX`, that limits its memory."""

_QUOTED = r"'(?:[^']|'')*'|" + r'"(?:[^"]|"")*"'
_TOKEN = re.compile(rf"{_QUOTED}|\b(zb__\d+\w*)")
_OPERAND = re.compile(rf"{_QUOTED}|\bzb__operand(\d+)\b")
_PLACEHOLDER = re.compile(rf"{_QUOTED}|\$(\w+)")
_HINT_LENGTH_MAX = 60
"""A token ends with at most so much of the user's name. That may be a whole expression, and tokens are repeated."""
_LOCATIONS = ("query_location", "query_location_length")
_ANSWER_MAX = 20_000
"""A question and its answer are cached only if they have at most so many characters."""

_answers: dict[str, str] = {}


class Syntax:
    """The tokens of one query.

    Attributes:
        used: the tokens in all SQL that has become a part of the query.
        columns: the expression of each token that is a computed column.
    """

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self.connection = connection
        self.used: set[str] = set()
        self.columns: dict[str, str] = {}
        self._types: dict[str, str] = {}
        self._texts: dict[str, str] = {}
        self._names: dict[str, str] = {}
        self._count = 0

    def parse(self, sql: str) -> Node:
        """Returns the tree of a query that the rewriter has written."""
        tree = _remembered(f"tree {sql}", lambda: json.dumps(syntax_tree(self.connection, sql)))
        node: Node = json.loads(tree)["statements"][0]["node"]
        return node

    def call_of(self, name: str, arguments: Sequence[Node]) -> Node:
        """Returns the node for a call."""
        [call] = self.parse(f"select {name}()")["select_list"]
        node: Node = call | {"arguments": [{"name": one["alias"], "expression": one} for one in arguments]}
        return node

    def query_text(self, node: Node) -> str:
        """Returns a query's SQL."""
        tree = json.dumps({"error": False, "statements": [{"node": without_locations(node), "named_param_map": []}]})
        sql = "select json_deserialize_sql(?)"
        return _remembered(tree, lambda: self.connection.execute(sql, [tree]).fetchall()[0][0])

    def text(self, node: Node) -> str:
        """Returns an expression's SQL, which is also the name that DuckDB gives its column."""
        written = replaced(node, lambda one: column(one["name"]) if one.get("class") == "KNOWN" else None)
        query = self.parse("select 1") | {"select_list": [written | {"alias": ""}]}
        return self.query_text(query).removeprefix("SELECT ")

    def filled(self, node: Node, operands: Sequence[str]) -> str:
        """Returns the SQL of an expression whose operands are `operand(0)` and so on."""
        return _OPERAND.sub(lambda found: operands[int(found[1])] if found[1] else found[0], self.text(node))

    def type_of(self, sql: str) -> str:
        """Returns an expression's type, or `UNKNOWN_TYPE` if DuckDB refuses the expression."""
        probe = self._over_nulls(sql)

        def ask() -> str:
            try:
                return str(self.connection.sql(probe).types[0])
            except duckdb.InterruptException:
                raise
            except duckdb.Error:
                return UNKNOWN_TYPE

        return _remembered(probe, ask)

    def error_of(self, sql: str) -> duckdb.Error | None:
        """Returns why DuckDB refuses an expression, if it knows the types of the expression's tokens."""
        if any(self._types.get(name) == UNKNOWN_TYPE for name in tokens_in(sql)):
            return None
        try:
            self.connection.sql(self._over_nulls(sql))
        except duckdb.BinderException as error:
            return error
        return None

    def columns_of(self, sql: str) -> list[tuple[str, str]]:
        """Returns the names and the types of a query's columns."""
        found = self.connection.sql(sql)
        return list(zip(found.columns, map(str, found.types), strict=True))

    def token(self, sql_type: str, hint: str = "") -> str:
        """Returns a new name. DuckDB's errors may show it, so it ends with the user's own name for the thing."""
        self._count += 1
        name = f"zb__{self._count}_{re.sub(r'[^A-Za-z0-9]', '_', hint[:_HINT_LENGTH_MAX])}"
        self._types[name] = sql_type
        return name

    def standing_for(self, sql: str, sql_type: str = UNKNOWN_TYPE) -> str:
        """Returns a token that `expanded` replaces with some SQL. The same SQL has the same token."""
        self.used.update(tokens_in(sql))
        name = self._names.get(sql) or self.token(sql_type)
        self._names[sql], self._texts[name] = name, sql
        return name

    def node(self, sql: str) -> Node:
        """Returns a node that stands for some SQL."""
        return column(self.standing_for(sql))

    def expanded(self, sql: str) -> str:
        """Returns SQL without the tokens that stand for other SQL."""
        return _TOKEN.sub(
            lambda found: self.expanded(self._texts[found[1]]) if found[1] in self._texts else found[0], sql
        )

    def with_operands_once(self, sql: str, operands: Mapping[str, str]) -> str:
        """Returns an expression in which some tokens have values, each of which is spelt and computed once."""
        places = {name: f"struct_extract(zb__operands, 'a{number}')" for number, name in enumerate(operands)}
        members = ", ".join(f"a{number} := {one}" for number, one in enumerate(operands.values()))
        body = _TOKEN.sub(lambda found: places.get(found[1], found[0]), sql)
        return f"list_transform([struct_pack({members})], lambda zb__operands: {body})[1]"

    def parameters_in(self, sql: str, parameters: Mapping[str, Any]) -> dict[str, Any] | None:
        """Returns the values for those placeholders that have not become constants."""
        names = set(_PLACEHOLDER.findall(sql)) if parameters else ()
        return {name: value for name, value in parameters.items() if name in names} or None

    def _over_nulls(self, sql: str) -> str:
        names = [name for name in dict.fromkeys(tokens_in(sql)) if name in self._types]
        nulls = ", ".join(f"null::{self._types[name]} as {name}" for name in names)
        return f"select {sql} from (select {nulls}) group by {', '.join(names)}" if names else f"select {sql}"


def _remembered(question: str, ask: Callable[[], str]) -> str:
    if (answer := _answers.get(question)) is None:
        answer = ask()
        if len(_answers) >= ANSWERS_MAX:
            _answers.clear()
        if len(question) + len(answer) <= _ANSWER_MAX:
            _answers[question] = answer
    return answer


def tokens_in(sql: str) -> Iterator[str]:
    """Yields the tokens in some SQL."""
    return (found[1] for found in _TOKEN.finditer(sql) if found[1])


def column(*names: str) -> Node:
    """Returns a node that refers to a column."""
    return {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": list(names)}


def operand(number: int) -> Node:
    """Returns a node that `Syntax.filled` replaces."""
    return column(f"zb__operand{number}")


def position(number: int) -> Node:
    """Returns a node that refers to an item of the select list."""
    literal = {"kind": "INTEGER", "text": str(number)}
    return {"class": "CONSTANT", "type": "VALUE_CONSTANT", "alias": "", "literal": literal}


def known(value: Value, alias: str = "", *, name: str = "value") -> Node:
    """Returns a node for an expression that is already rewritten. `name` stands for it in a column's name."""
    return {"class": "KNOWN", "type": "KNOWN", "alias": alias, "value": value, "name": name}


def without_locations(tree: Any) -> Any:
    """Returns a tree that is equal for the same SQL in any place."""
    if isinstance(tree, dict):
        return {key: without_locations(one) for key, one in tree.items() if key not in _LOCATIONS}
    return list(map(without_locations, tree)) if isinstance(tree, list) else tree


def shape_of(node: Node) -> str:
    """Returns a text that is equal for two expressions that are written alike."""
    return json.dumps(without_locations(node | {"alias": ""}), default=lambda value: value.sql)


def own_nodes(tree: Any) -> Iterator[Node]:
    """Yields an expression's nodes in their order, without those of its subqueries."""
    if isinstance(tree, dict):
        yield tree
        tree = [one for key, one in tree.items() if key != "subquery"]
    for one in tree if isinstance(tree, list) else ():
        yield from own_nodes(one)


def counted_star(node: Node) -> Node | None:
    """Returns the star in `count(t.*)`, which stands for a table's rows and not for its columns."""
    if node.get("function_name", "").lower() != "count" or len(node["arguments"]) != 1:
        return None
    star: Node = node["arguments"][0]["expression"]
    return star if star["class"] == "STAR" and star["relation_name"] and not star["columns"] else None


def replaced(tree: Any, change: Callable[[Node], Node | None]) -> Any:
    """Returns an expression with other nodes wherever a function returns one. Subqueries stay."""
    if isinstance(tree, dict):
        return change(tree) or {key: one if key == "subquery" else replaced(one, change) for key, one in tree.items()}
    return [replaced(one, change) for one in tree] if isinstance(tree, list) else tree
