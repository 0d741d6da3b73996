"""Builds the SQL that has DuckDB write a result's rows as JSON objects.

DuckDB's own `to_json` does not suffice. It writes NaN and infinity bare, which is no valid JSON, so these become
strings. A result may have two columns with the same name, so a repeated name gets a number. And a decimal's trailing
zeros must not depend on the types of other records.
"""

from __future__ import annotations

import itertools
import re

import duckdb

from zbroker.data.queries.sent_values.arithmetic import FACTOR_PLACES
from zbroker.data.queries.statement import literal
from zbroker.formats.record_table import EXACT_IN_FLOAT

_STRING_OR_NAN = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?(NaN|Infinity)')


def json_cells(result: duckdb.DuckDBPyRelation, *, drops_zero_fractions: bool = False) -> list[str]:
    """Returns an expression for each column's value as JSON. With `drops_zero_fractions`, 74.0 is written as 74."""
    cells = []
    for number, kind in enumerate(result.types, 1):
        column = f"#{number}"
        cell = f"to_json({column})"
        if str(kind) in ("FLOAT", "DOUBLE"):
            cell = f"if(isfinite({column}), {cell}, to_json({column}::varchar))"
            if drops_zero_fractions:
                is_whole = f"abs({column}) <= {EXACT_IN_FLOAT} and {column} = trunc({column})"
                cell = f"if({is_whole}, to_json({column}::bigint), {cell})"
        elif kind.id == "decimal" and str(kind).startswith("DECIMAL(38,"):
            # A decimal times a field has `FACTOR_PLACES` further places if the field may have fractions. So 1.50 * 2
            # may be 3.00 or 3.00000000000, depending on other records. Dropping those zeros gives 3.00 in both cases.
            cell = rf"regexp_replace({cell}, '(\.\d*?)(0{{{FACTOR_PLACES}}})+$', '\1').rtrim('.')::json"
        cells.append(cell)
    return cells


def json_row(result: duckdb.DuckDBPyRelation, *, drops_zero_fractions: bool = False) -> str:
    """Returns the expression for a row's text, which still needs `with_quoted_nan`."""
    cells = json_cells(result, drops_zero_fractions=drops_zero_fractions)
    pairs = [f"{literal(name)}, {cell}" for name, cell in zip(distinct_names(result.columns), cells, strict=True)]
    return f"json_object({', '.join(pairs)})::varchar"


def with_quoted_nan(line: str) -> str:
    """Returns JSON with strings for NaN and infinity, which DuckDB leaves bare within lists and objects."""
    if "NaN" not in line and "Infinity" not in line:
        return line
    return _STRING_OR_NAN.sub(lambda found: f'"{float(found[0])}"' if found[1] else found[0], line)


def distinct_names(names: list[str]) -> list[str]:
    """Returns the names, with a number behind each that is repeated."""
    distinct: list[str] = []
    for name in names:
        numbered = (f"{name}_{number}" for number in itertools.count(2))
        candidates = itertools.chain([name], (one for one in numbered if one not in names))
        distinct.append(next(one for one in candidates if one not in distinct))
    return distinct
