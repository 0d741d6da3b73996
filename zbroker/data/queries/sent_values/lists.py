"""Rewrites calls of DuckDB's list functions, so that they follow the rule for untidy JSON. Pure.

A field's list is stored as JSON text, and its items may be of different kinds. So it is first turned into one of
DuckDB's lists, whose items are sent values (`inside.items`). A value that is no list gives null. Each function then
gets the aspect of the items that it needs. For `[100, "9", "n/a"]`:

- `list_sum` takes the numbers, and gives 109.
- `list_sort` orders by the rule, and gives "9", 100, "n/a".
- `list_contains(v, 9)` is true, since 9 equals "9".
- `unnest`, `list_slice` and their like pass the items on unchanged.

For a function without a rule here, the user is asked to cast the list to one type. The functions build SQL, in which
`zb__each` is a lambda's variable for one item. `call.render` writes the user's call again, with other operands.
"""

from __future__ import annotations

import re

from zbroker.data.queries.sent_values import aggregates, arithmetic, comparisons, inside
from zbroker.data.queries.sent_values.call import Call
from zbroker.data.queries.sent_values.parts import SENT, Kind, let, when
from zbroker.data.queries.sent_values.values import TEXTS, NeedsCast, Value

_LIST_FUNCTION = re.compile(r"(?:list|array)_(\w+)|(unnest|generate_subscripts|apply|filter|reduce)")
_OF_NUMBERS = re.compile(r"avg|median|mad|product|sem|skewness|kurtosis\w*|stddev\w*|var_\w+")
_KEEP_ITEMS = frozenset(("filter", "reverse", "slice", "pop_back", "pop_front"))
_PAD_ITEMS = frozenset(("select", "where", "resize"))
_PICK_AN_ITEM = frozenset(("unnest", "first", "last", "extract", "element", "any_value", "mode"))
_IGNORE_ITEMS = frozenset(("length", "count", "transform", "apply", "reduce", "generate_subscripts"))
_OPERATORS = {"@>": "list_has_all", "<@": "list_has_all", "&&": "list_has_any"}
_EACH = "zb__each"


def rewritten(call: Call) -> Value | str | None:
    """Returns a call with the operands that it takes; None if no rule here is about it."""
    first = call.args[0]
    if call.name in ("len", "length") and first.type_may_vary and Kind.LIST in first.kinds:
        count = let(first.parts.inside, lambda json: f"try(json_array_length({json}))::bigint")
        containers = f"when {Kind.LIST:d} then {count} when {Kind.OBJECT:d} then null"
        return f"case {first.parts.k} {containers} else length({first.text}) end"
    if call.name in ("len", "length") and first.is_list:
        return call.render(*call.operands)
    if call.name == "contains" and len(call.args) == 2:
        return _contains(first, call.args[1])
    if call.name == "flatten" and first.is_list and first.item(_EACH).is_sent:
        inner = inside.items(first.item(_EACH))
        return inner.elsewhere(call.render(_each(first, inner.sql)))
    found = _LIST_FUNCTION.fullmatch(_OPERATORS.get(call.name, call.name))
    if found is None or found[1] == "value":
        return None
    operation = found[1] or found[2]
    if operation == "zip" and any(one.type_may_vary or SENT in one.type for one in call.args):
        raise _needs_one_type(call)
    if operation == "prepend":
        item, items = _merged_with_items(inside.items(call.args[1]), first)
        return item.in_list(call.render(item.sql, items.sql)) if item.is_sent else None
    items = inside.items(first)
    if not items.is_list:
        return None
    return _of_items(call, operation, items)


def _of_items(call: Call, operation: str, items: Value) -> Value | str | None:
    others = call.args[1:]
    item = items.item(_EACH)
    if operation in ("contains", "has") and len(others) == 1:
        return _has(items, others[0])
    if operation in ("append", "position", "indexof") and len(others) == 1:
        added, items = _merged_with_items(items, others[0])
        if added.is_sent and operation != "append":
            return call.render(_each(items, items.item(_EACH).key), added.key)
        return call.render(items.sql, added.sql)
    if operation in ("concat", "cat", "has_any", "has_all", "intersect"):
        several = comparisons.merged([items, *map(inside.items, others)])
        if operation.startswith("has") and SENT in several[0].type:
            return call.render(*(_each(one, one.item(_EACH).key) for one in several))
        return call.render(*(one.sql for one in several))
    if SENT not in item.type:
        return item.elsewhere(call.with_first(items.sql)) if operation == "unnest" and item.kinds else None
    if operation == "unnest" and others:
        raise NeedsCast("these items have no fixed members; write `unnest(items) as item`, and then `item.name`")
    if operation in _PICK_AN_ITEM:
        return item.elsewhere(call.with_first(items.sql))
    if operation == "distinct" and item.is_sent:
        return item.in_list(aggregates.without_twins(call.with_first(items.sql)))
    if operation in _KEEP_ITEMS or operation == "distinct":
        return item.in_list(call.with_first(items.sql))
    if operation == "resize" and item.is_sent and len(others) == 2:
        return item.in_list(call.render(items.sql, others[0].sql, others[1].sent.sql))
    if operation in _PAD_ITEMS:  # DuckDB pads with null structs that still have another item's members
        return item.in_list(_each(item.in_list(call.with_first(items.sql)), when(f"{_EACH} is not null", _EACH)))
    if operation == "reduce" and item.is_sent and len(others) == 2:
        return call.render(items.sql, others[0].sql, others[1].sent.sql)
    if operation in _IGNORE_ITEMS:
        return call.with_first(items.sql)
    if not item.is_sent:
        return call.with_first(items.sql)
    if operation in ("aggregate", "aggr") and others and others[0].constant is not None:
        function = others[0].constant.lower()
        if function in _PICK_AN_ITEM:
            return item.elsewhere(call.with_first(items.sql))
        if function not in ("min", "max", "sum", "mean", "count", "string_agg") and not _OF_NUMBERS.fullmatch(function):
            raise _needs_one_type(call)
        return _aggregated(call, function, items)
    if operation in ("min", "max", "sum") or _OF_NUMBERS.fullmatch(operation):
        return _aggregated(call, operation, items)
    if operation in ("sort", "reverse_sort"):
        is_descending = operation != "sort" or any("desc" in (one.constant or "").lower() for one in others)
        ranks = call.with_first(_each(items, item.rank(is_max=is_descending, keeps_all=True)))
        return item.in_list(f"list_transform({ranks}, lambda {_EACH}: struct_extract({_EACH}, 'v'))")
    if operation in ("to_string", "string_agg"):
        return call.with_first(_each(items, item.text))
    if operation == "unique":
        return call.render(_each(items, item.key))
    raise _needs_one_type(call)


def _needs_one_type(call: Call) -> NeedsCast:
    return NeedsCast(f"{call.name} needs a list of one type; cast the field, as in tags::varchar[] or values::double[]")


def _each(items: Value, sql: str) -> str:
    return f"list_transform({items.sql}, lambda {_EACH}: {sql})"


def _aggregated(call: Call, function: str, items: Value) -> Value | str:
    item = items.item(_EACH)

    def over(sql: str, name: str = function) -> str:
        further = call.operands[2:] if call.name.endswith(("aggregate", "aggr")) else []
        return f"list_aggregate({', '.join([_each(items, sql), repr(name), *further])})"

    if not function.isidentifier():
        raise NeedsCast(f"there is no aggregate {function!r}")
    if function in ("min", "max"):
        return item.elsewhere(f"struct_extract({over(item.rank(is_max=function == 'max'))}, 'v')")
    if function in ("count", "string_agg"):
        return over(item.text)
    number = item.number().sql
    if function != "sum":
        return over(number)
    exact = when(f"{over(item.parts.whole, 'count')} = {over(number, 'count')}", over(item.parts.whole))
    return arithmetic.exact_number(exact, f"coalesce(({exact})::double, {over(number)})")


def _merged_with_items(items: Value, value: Value) -> tuple[Value, Value]:
    """Returns a value and a list whose items can share its type."""
    item, value = comparisons.merged([items.item(_EACH), value.storable])
    return value, items if item.sql == _EACH else item.in_list(_each(items, item.sql))


def _has(items: Value, value: Value) -> str:
    item = items.item(_EACH)
    if value.constant is not None and item.is_sent:
        return f"list_contains({_each(items, comparisons.compare(item, '=', value))}, true)"
    own, sought = comparisons.comparable(item, "=", value)
    return f"list_contains({items.sql if own == _EACH else _each(items, own)}, {sought})"


def _contains(first: Value, sought: Value) -> str | None:
    """Returns `sought in first`, which looks for an item in a list, and for a part of any other value's text."""
    if first.is_list:
        found = _has(first, sought)
        return None if found == f"list_contains({first.sql}, {sought.sql})" else found
    if not first.type_may_vary or first.kinds == TEXTS:
        return None
    in_text = f"contains({first.text}, {sought.parts.text})"
    if Kind.LIST not in first.kinds:
        return in_text
    items = inside.items(first.but(origin=None))
    return f"case when ({first.parts.k}) = {Kind.LIST:d} then {_has(items, sought)} else {in_text} end"
