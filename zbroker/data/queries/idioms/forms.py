"""Translates those of PostgreSQL's idioms that can be recognized from the syntax tree alone, without types.

The rewriter passes each node of an expression to `translated` before it handles the node. The result is the same node,
or another tree in DuckDB's own SQL that gives PostgreSQL's answer. For example, `btrim(x)` becomes `trim(x)`, and
`x::varchar(3)` becomes `left(x::varchar, 3)`, since DuckDB would ignore the length. Where databases disagree and either
meaning could be intended, the query is refused with what to write instead.

Replacements are written as SQL templates, in which `a0`, `a1` and so on are the operands. If DuckDB would have run the
original with another result, `Rewriting.redefine` records that, because an older view's keys may depend on it.
`functions` has the idioms that need their operands' types.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.idioms import refusals
from zbroker.data.queries.sent_values.scopes import Rewriting
from zbroker.data.queries.sent_values.syntax import own_nodes, replaced, without_locations
from zbroker.data.queries.statement import Node, literal
from zbroker.errors import InvalidRequest

LIKES = {"~~": "like_escape", "!~~": "not_like_escape", "~~*": "ilike_escape", "!~~*": "not_ilike_escape"}

_RENAMED = {
    "btrim": "trim",
    "json_build_array": "json_array",
    "json_build_object": "json_object",
    "jsonb_build_array": "json_array",
    "jsonb_build_object": "json_object",
    "jsonb_array_length": "json_array_length",
    "to_jsonb": "to_json",
}
_NEED_CONSTANTS = ("to_char", "to_timestamp", "to_date", "date_bin", "date_trunc", "timezone")
_BY_TIME = {"first": "arg_min_null", "last": "arg_max_null"}
_PATHS = re.compile(r"jsonb?_extract_path(_text)?")
_SECONDS = re.compile(r"(?P<milli>ms|msecs?|mseconds?|milliseconds?)|s|secs?|seconds?", re.IGNORECASE)
_ARRAY_ITEM = r'\s*(?:"((?:[^"\\]|\\.)*)"|([^",{}\\]+?))\s*'
_ARRAY = re.compile(rf"\{{(?:{_ARRAY_ITEM}(?:,{_ARRAY_ITEM})*)?\}}")
_BRACES = re.compile(r"\{\w*(:[^{}]*)?\}")
_PERCENT_FIELD = re.compile(r"%(\d+\$)?-?\d*[sIL]")
_TAKE_EACH_ROW = frozenset((*"+-*/", "date_trunc", "date_part", "timezone", "to_char", "to_timestamp", "date"))
"""The operators and functions through which a `generate_series` in a select list still gives rows."""
_BARE_CHAR = re.compile(rb"char(acter)?\b(?!\s+varying)", re.IGNORECASE)
_MATCHES_AS_VALUE = (
    "databases disagree on the result of regexp_matches; for the match, write regexp_extract(x, pattern, 1), and for "
    "whether there is one, x ~ pattern"
)


def translated(node: Node, rewriting: Rewriting) -> Node:
    """Returns an expression's outermost node as DuckDB needs it. Raises `InvalidRequest` for a refused idiom."""
    match node["class"]:
        case "FUNCTION" | "WINDOW":
            found = _call(node, rewriting)
        case "CAST":
            found = _cast(node, rewriting)
        case "SUBQUERY":
            found = _any(node, rewriting)
        case "OPERATOR" if node["type"] == "ARRAY_EXTRACT" and function_of(node["children"][0]) == "regexp_matches":
            raise InvalidRequest(_MATCHES_AS_VALUE)
        case _:
            return node
    rewriting.is_changed |= found is not None
    return found or node


def translated_item(item: Node, rewriting: Rewriting) -> Node:
    """Returns an item of a select list, where some functions give rows in PostgreSQL. Raises `InvalidRequest`."""
    if function_of(item) == "regexp_matches" == rewriting.word_at(item):  # `~` has the same name in the tree
        raise InvalidRequest(_MATCHES_AS_VALUE)
    return _with_series_as_rows(item, rewriting)


def _with_series_as_rows(item: Node, rewriting: Rewriting) -> Node:
    """Returns an item of a select list in which `generate_series` gives rows, unless something takes it as a list."""
    if function_of(item) == "generate_series":
        rewriting.is_changed = True
        rewriting.redefine(item, "generate_series gives rows", "list_concat(generate_series(…))")
        return _filled("unnest(a0)", [item | {"alias": ""}], rewriting)
    if not any(function_of(one) == "generate_series" for one in own_nodes(item)):
        return item
    if item["class"] == "CAST" and item.get("type_expr", {}).get("type_name", "").lower() not in ("list", "json"):
        return item | {"child": _with_series_as_rows(item["child"], rewriting)}
    if function_of(item) in _TAKE_EACH_ROW:
        given = item["arguments"]
        return item | {
            "arguments": [one | {"expression": _with_series_as_rows(one["expression"], rewriting)} for one in given]
        }
    return item


def _call(node: Node, rewriting: Rewriting) -> Node | None:
    """Returns the replacement for a call, or None if the call stays. Raises `InvalidRequest` for a refused idiom."""
    name, args = function_of(node), arguments_of(node)
    refusals.check_exists(name)
    texts = [_text_of(one, rewriting) for one in args]
    for edge in ("start_expr", "end_expr"):  # as in `range '1 hour' preceding`
        if node.get(edge) and re.search("[a-z:]", _text_of(node[edge], rewriting) or ""):
            return translated(node | {edge: _filled("a0::interval", [node[edge]], rewriting)}, rewriting)
    refusals.check_texts(name, texts)
    if name in _NEED_CONSTANTS and any(one["class"] == "CAST" and text for one, text in zip(args, texts, strict=True)):
        # The SQL port writes a parameter as a cast.
        bare = (_filled(literal(text), [], rewriting) if text else one for one, text in zip(args, texts, strict=True))
        return node | {"arguments": [{"name": "", "expression": one} for one in bare]}
    if name == "to_hex":
        rewriting.redefine(node, "to_hex gives lower case", "hex(x)")
        return _filled("lower(a0)", [_renamed(node, "hex")], rewriting)
    if name in _RENAMED:
        return _renamed(node, _RENAMED[name])
    if len(args) == 2 and (pick := _BY_TIME.get(name.removesuffix("_value"))):  # DuckDB's names in a window
        return _renamed(node, pick) | ({"type": "WINDOW_AGGREGATE"} if node["class"] == "WINDOW" else {})
    if name == "*" and refusals.is_false_bucket(node):
        raise InvalidRequest(
            f"{rewriting.syntax.text(node)} makes no buckets, because `/` keeps fractions; write floor(x / n) * n, or "
            "x // n * n, or to keep the fraction, x::float8 / n * n"
        )
    if name in LIKES and any("\\" in (_text_of(one, rewriting) or "") for one in own_nodes(args[1:])):
        rewriting.redefine(node, "a backslash escapes the next character of a `like` pattern", "two backslashes")
        return _filled(f"{LIKES[name]}(a0, a1, '\\')", args, rewriting)
    if name == "regexp_full_match" and rewriting.word_at(node) in ("similar", "not"):
        _check_similar(texts[1])
    if name in ("date_part", "datepart") and len(args) == 2 and (unit := _SECONDS.fullmatch(texts[0] or "")):
        whole = "millisecond" if unit["milli"] else "second"
        rewriting.redefine(node, f"the {whole}s of a time have their fraction", f"{whole}(t)")
        return _filled(f"date_part('microseconds', a1) / {1000 if unit['milli'] else 1000000}", args, rewriting)
    if name in ("substr", "substring") and len(args) > 1 and _is_negative(args[1]):
        raise InvalidRequest(
            f"databases disagree on a negative start of {name}; for a text's end, write right(x, n), and for its "
            "beginning, left(x, n)"
        )
    if name in ("substr", "substring") and len(args) in (2, 3) and texts[1] is None and "literal" not in args[1]:
        # In PostgreSQL, the places before the first are empty. DuckDB would count them from the text's end.
        length = ", case when a1 >= 0 then a2 when a1 + a2 < 1 then 0 else a1 + a2 - 1 end" if args[2:] else ""
        return _filled(f"{name}(a0, case when a1 < 0 then 1 else a1 end{length})", args, rewriting)
    if name == "substring" and len(args) == 2 and texts[1] is not None and not re.fullmatch(r"-?\d+", texts[1]):
        group = int(re.search(r"\((?!\?)", re.sub(r"\\.|\[[^]]*\]", "", texts[1])) is not None)
        return _filled(f"case when regexp_matches(a0, a1) then regexp_extract(a0, a1, {group}) end", args, rewriting)
    if name in ("lpad", "rpad") and len(args) == 2:
        return _filled(f"{name}(a0, a1, ' ')", args, rewriting)
    if name == "format" and texts and texts[0] and _PERCENT_FIELD.search(texts[0]) and not _BRACES.search(texts[0]):
        pieces = ", ".join(_format_pieces(texts[0], len(args) - 1))
        return _filled(f"concat({pieces})", args, rewriting)
    if (path := _PATHS.fullmatch(name)) and len(args) > 1 and (len(args) > 2 or name.startswith("jsonb")):
        inner = "json_extract(" * (len(args) - 2) + "a0" + "".join(f", a{at})" for at in range(1, len(args) - 1))
        return _filled(f"json_extract{'_string' if path[1] else ''}({inner}, a{len(args) - 1})", args, rewriting)
    return None


def _is_negative(node: Node) -> bool:
    """Returns whether a number is written with a minus sign."""
    has_sign = function_of(node) == "-" and len(arguments_of(node)) == 1
    return has_sign or re.fullmatch(r"-\d+", str(node.get("literal", {}).get("text"))) is not None


def _check_similar(pattern: str | None) -> None:
    """Raises `InvalidRequest` unless a pattern means the same as a regular expression, which DuckDB takes it for."""
    if pattern is not None and not re.search(r"[%_.^$\\]", pattern):
        return
    marks = {"%": ".*", "_": ".", ".": r"\.", "^": r"\^", "$": r"\$"}
    expression = re.sub(r"\\.|\[[^]]*\]|.", lambda found: marks.get(found[0], found[0]), pattern or "a%")
    raise InvalidRequest(
        f"databases disagree on the patterns of `similar to`; for PostgreSQL's {literal(pattern or 'a%')}, write "
        f"x ~ {literal(f'^({expression})$')}, and for a regular expression, regexp_full_match(x, pattern)"
    )


def _format_pieces(pattern: str, count: int) -> Iterator[str]:
    """Yields the operands of a `concat` that does what PostgreSQL's `format` does with a pattern and `count` values."""
    number = 0
    for found in re.finditer(r"%(?:(\d+)\$)?(s)|(%%|[^%]+)|%", pattern):
        if found[3]:
            yield literal("%" if found[3] == "%%" else found[3])
            continue
        number = int(found[1] or number + 1)
        if not found[2] or not 0 < number <= count:
            raise InvalidRequest(
                f"the format {literal(pattern)} can have only %s and %%, and needs a value for each %s; for widths "
                "and digits, write printf('%5.1f', x)"
            )
        yield f"a{number}"


def _cast(node: Node, rewriting: Rewriting) -> Node | None:
    kind = node.get("type_expr") or {}
    name, sizes = kind.get("type_name", "").lower(), kind.get("children")
    text = _text_of(node["child"], rewriting)
    place = min(kind.get("query_location", len(rewriting.source)), len(rewriting.source))
    if name == "jsonb":
        return node | {"type_expr": _filled("a0::json", [node], rewriting)["type_expr"]}
    if name == "varchar" and sizes and "literal" in sizes[0]:
        rewriting.redefine(node, "a cast to varchar(n) cuts the text", "x::varchar")
        return _filled("left(a0::varchar, a1)", [node["child"], sizes[0]], rewriting)
    if name == "varchar" and not sizes and _BARE_CHAR.match(rewriting.source, place):
        raise InvalidRequest(
            "databases disagree on char without a length; write x::text, or for the first character, left(x, 1)"
        )
    if name == "list" and (items := _array_items(text)) is not None:
        return node | {"child": _filled(f"[{', '.join(items)}]", [], rewriting)}
    if name.startswith(("timestamp", "date")):
        refusals.check_time(text)
    if name == "timestamptz" and sizes:
        raise InvalidRequest("timestamptz takes no precision; write date_trunc('second', t)")
    if name == "interval" and re.match(r"PT?\d", text or ""):
        raise InvalidRequest("an interval cannot be in ISO 8601; write its units, as in '1 day 2 hours'")
    return None


def _any(node: Node, rewriting: Rewriting) -> Node | None:
    """Returns `x in ('a', 'b')` for `x = any('{a,b}')`, which DuckDB's tree has as a subquery with `unnest`."""
    selected = node["subquery"]["node"].get("select_list", ())
    if node["comparison_type"] != "COMPARE_EQUAL" or list(map(function_of, selected)) != ["unnest"]:
        return None
    items = _array_items(next((_text_of(one, rewriting) for one in arguments_of(selected[0])), None))
    if items is None:
        return None
    return _filled(f"a0 in ({', '.join(items)})" if items else "false", [node["child"]], rewriting)


def _array_items(text: str | None) -> list[str] | None:
    """Returns the SQL for each item of an array such as '{a,"b c"}'; None for another text."""
    if text is None or not _ARRAY.fullmatch(text):
        return None
    found = re.findall(rf"{_ARRAY_ITEM}(?:,|$)", text[1:-1])
    return ["null" if bare.lower() == "null" else literal(bare or re.sub(r"\\(.)", r"\1", one)) for one, bare in found]


def _text_of(node: Node, rewriting: Rewriting) -> str | None:
    """Returns the text of a literal or a placeholder; None for other expressions."""
    if node.get("class") == "PARAMETER":
        given = rewriting.parameters.get(node["identifier"].casefold())
        return given if isinstance(given, str) else None
    kind = node.get("type_expr") or {}
    if kind.get("type_name", "").lower() in ("text", "varchar") and not kind["children"]:
        return _text_of(node["child"], rewriting)
    return str(node["literal"]["text"]) if node.get("literal", {}).get("kind") == "STRING" else None


def _renamed(node: Node, name: str) -> Node:
    return node | {"function_name": name, "schema": "", "qualified_name": {"path": [name]}}


def _filled(sql: str, operands: Sequence[Node], rewriting: Rewriting) -> Node:
    """Returns the tree of an expression, with some nodes in place of its columns `a0`, `a1` and so on."""
    [tree] = without_locations(rewriting.syntax.parse(f"select {sql}")["select_list"])
    node: Node = replaced(
        tree, lambda one: operands[int(one["column_names"][0][1:])] if "column_names" in one else None
    )
    return node
