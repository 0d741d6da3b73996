"""Rewrites calls of aggregates and window functions, so that they follow the rule for untidy JSON. Pure.

DuckDB's aggregates cannot work on sent values, which are structs, and would order texts of digits as text. So each
function gets the aspect of its operand that it needs. For a field with the values 100, "9" and "n/a":

- `avg` and `sum` take the numbers 100 and 9. A sum of whole numbers stays exact.
- `count(distinct …)` takes a key that is equal for 17 and "17".
- `min` and `max` give "9" and 100, since both prefer a number to a text. They compare a *rank*: a struct that sorts
  by the rule, and has the value in `v`.
- `first`, `arg_max`, `lag` and their like pass the value on unchanged.

The functions here build SQL. `call.render` writes the user's call again, with other operands.
"""

from __future__ import annotations

import re

from zbroker.data.queries.sent_values import comparisons, parts
from zbroker.data.queries.sent_values.call import Call
from zbroker.data.queries.sent_values.parts import SENT, Kind, when
from zbroker.data.queries.sent_values.values import NUMBERS, UNKNOWN_TYPE, NeedsCast, Takes, Value, of_parts

AGGREGATES = frozenset(
    """
    any_value approx_count_distinct approx_quantile approx_top_k arbitrary arg_max arg_max_null arg_max_nulls_last
    arg_min arg_min_null arg_min_nulls_last argmax argmin array_agg avg bit_and bit_or bit_xor bitstring_agg bool_and
    bool_or combine_aggr corr count count_if count_star countif covar_pop covar_samp decimal_average entropy favg first
    fsum group_concat histogram histogram_exact kahan_sum kurtosis kurtosis_pop last list listagg lttb mad max max_by
    mean median min min_by mode product quantile quantile_cont quantile_disc regr_avgx regr_avgy regr_count
    regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy reservoir_quantile sem skewness stddev stddev_pop
    stddev_samp string_agg sum sum_no_overflow sumkahan var_pop var_samp variance variant_group_object
    variant_group_array geomean geometric_mean json_group_array json_group_object json_group_structure wavg weighted_avg
    """.split()  # noqa: SIM905
)
"""DuckDB's aggregates, and the macros that call one. Asking DuckDB for them would take longer than many a query."""

_PICKS = frozenset(("first", "last", "any_value", "arbitrary", "first_value", "last_value", "nth_value"))
_PICKS_BY = re.compile(r"arg_?(min|max)\w*|(min|max)_by")
_OF_NUMBERS = re.compile(r"avg|mean|median|mad|fill|(approx_|reservoir_)?quantile\w*")
JOINS_TEXTS = ("string_agg", "group_concat", "listagg")
LISTS = ("list", "array_agg")
_OF_ONE_OPERAND = frozenset(("count", "approx_count_distinct", "entropy", "mode", "sum", *LISTS))


def rewritten(call: Call) -> Value | str | None:
    """Returns a call with the operands that it takes; None if no rule here is about it."""
    name, (first, *others) = call.name, call.args
    if others and name in _OF_ONE_OPERAND:
        raise NeedsCast(f"{name} takes one argument")
    if name in ("count", "approx_count_distinct", "entropy"):
        if any(one.is_sent for one in first.row):
            return call.render(f"row({', '.join(one.key if one.is_sent else one.sql for one in first.row)})")
        if name == "count" and not call.is_distinct:
            return call.render(first.present)
        return call.render(first.key if first.is_sent else first.sql)
    if name in _PICKS:
        return _picked(call, call.operands[1:])
    if by := _PICKS_BY.fullmatch(name):
        order = [_order_of(one, is_max="max" in by.groups()) for one in others[:1]]
        if len(others) > 1:
            return first.storable.in_list(call.render(first.storable.sql, *order, *call.operands[2:]))
        return _picked(call, order)
    if name in ("lag", "lead"):
        values = comparisons.merged([first, *others[1:2]])
        shared = call.type_of(f"coalesce({', '.join(one.sql for one in values)})")
        # DuckDB would round the default to the type that the field happens to have.
        is_widened = values[0].type_may_vary and values[0].is_native_number and shared != values[0].type
        own = f"{values[0].sql}::{shared}" if is_widened and shared != UNKNOWN_TYPE else values[0].sql
        sql = call.render(own, *call.operands[1:2], *(one.sql for one in values[1:]))
        return comparisons.one_of(sql, values, call.type_of)
    if name in ("min", "max"):
        return _extreme(call)
    if name in LISTS:
        return _listed(call, first.storable)
    if not first.type_may_vary:
        return None
    if name in JOINS_TEXTS:
        return call.with_first(first.spelt)
    if name == "mode":
        return first.elsewhere(call.render(canonical(first).sql))
    if name in ("histogram", "approx_top_k") and first.is_sent:
        return call.with_first(first.number().sql if name == "histogram" and others else first.text)
    if name == "sum" and not first.is_native_number:
        return _sum(call)
    if name == "sum" and first.is_exact and first.type == "DOUBLE":
        return _total(call, first.sql)
    if _OF_NUMBERS.fullmatch(name):
        return call.with_first(first.number().sql)
    return None


def _order_of(value: Value, *, is_max: bool) -> str:
    """Returns what `arg_max` or `arg_min` compares, also for a row such as `(celsius, _timestamp)`."""
    if any(one.needs_rank for one in value.row):
        return f"row({', '.join(_order_of(one, is_max=is_max) for one in value.row)})"
    return value.rank(is_max=is_max) if value.needs_rank else value.sql


def _picked(call: Call, others: list[str]) -> Value:
    first = call.args[0]
    if first.is_sent and first.origin is not None and first.origin.path and first.known_parts is not None:
        # DuckDB keeps a text much faster than a struct, and a member's JSON is at hand.
        json = call.render(first.parts.json, *others)
        return of_parts(parts.parts_of(json, parts.of_json), first.kinds, first.origin)
    return first.elsewhere(call.render(first.sql, *others))


def _extreme(call: Call) -> Value:
    first, *others = call.args
    is_max = call.name == "max"
    if others:
        if not first.needs_rank:
            return first.in_list(call.render(*call.operands))
        ranks = call.with_first(first.sent.rank(is_max=is_max))
        return first.sent.in_list(f"list_transform({ranks}, lambda zb__each: struct_extract(zb__each, 'v'))")
    if not first.needs_rank:
        return first.elsewhere(call.render(first.sql))
    rank = first.rank(is_max=is_max)
    if not first.is_sent or first.known_parts is None:
        return first.elsewhere(f"struct_extract({call.render(rank)}, 'v')")
    # Most values are plain numbers, whose extreme takes a tenth of the time.
    is_other = f"({first.parts.plain}) is null and {first.present} is not null"
    plain = Value(call.render(first.parts.plain), "DOUBLE").sent.rank(is_max=is_max)
    other = call.render(when(is_other, rank), only=is_other)
    return first.elsewhere(f"struct_extract({'greatest' if is_max else 'least'}({plain}, {other}), 'v')")


def canonical(value: Value) -> Value:
    """Returns 17 for "17" if both may occur, for the functions that compare values without saying so."""
    if not value.is_sent or Kind.NUMBER not in value.kinds:
        return value
    n, t, k, *_ = value.parts
    return value.elsewhere(parts.pack(n, t, f"if(({t}) is null, {Kind.NUMBER:d}, {k})", k))


def without_twins(distinct: str) -> str:
    """Returns a list of distinct sent values without "17" if it has 17, and without "true" if it has true.

    DuckDB's `distinct` keeps both of such *twins*, since their structs differ in the kind.
    """

    def filtered(found: str) -> str:
        n, t, k, *_ = Value("zb__each", SENT).parts
        unquoted = parts.pack(n, t, f"if({t} is null, {Kind.NUMBER:d}, {Kind.BOOLEAN:d})", k)
        is_twin = f"{k} = {Kind.TEXT:d} and list_contains({found}, {unquoted})"
        return f"list_filter({found}, lambda zb__each: ({is_twin}) is not true)"

    return parts.let(distinct, filtered)


def _listed(call: Call, item: Value) -> Value:
    sql = call.render(item.sql)
    return item.in_list(without_twins(sql) if call.is_distinct and item.is_sent else sql)


def _sum(call: Call) -> Value | None:
    """Returns a sum. Booleans count only in a group without numbers."""
    first = call.args[0]
    if first.type == "BOOLEAN":
        return None
    first.record_use(Takes.SUMMANDS)
    number, whole = f"({first.parts.n})", f"({first.parts.whole})"
    total = call.render(whole)
    if Kind.BOOLEAN in first.kinds:
        truth = f"case {first.parts.t} when 'true' then 1 when 'false' then 0 end"
        total = f"coalesce({total}, {call.render(truth)})"
    exact = when(f"{call.render(whole, name='count')} = {call.render(number, name='count')}", total)
    inexact = _total(call, number)
    double = f"coalesce(({exact})::double, {inexact})"
    # `double` contains `exact`. For the sum of a long calculation (`terms`), only the part `n` gets `double`, so that
    # the other parts do not repeat the calculation. Other sums must keep the length of their SQL, since that length
    # decides whether a later calculation takes their rounded total for a whole number.
    return of_parts(parts.of_number(exact, inexact if first.terms else double)._replace(n=double), NUMBERS)


def _total(call: Call, number: str) -> str:
    """Returns a sum of doubles. If they stand for decimals, as after `::numeric`, it has no digits from rounding.

    A compensated sum is right to 15 digits of the sum of the magnitudes.
    """
    if not call.args[0].is_exact:
        return call.render(number)
    places = f"14 - floor(log10(least(greatest({call.render(f'abs({number})')}, 1e-200), 1e14)))"
    # Adding 0 turns -0.0 into 0.0.
    return f"(format('{{:.{{}}f}}', {call.render(number, name='fsum')}, ({places})::integer)::double + 0)"
