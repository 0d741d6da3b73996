"""The headers with which a view's rows keep the SQL types that JSON lacks: dates, times, intervals, decimals. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from zbroker.formats.record_json import rename_reserved
from zbroker.formats.record_table import RESERVED

TYPES_HEADER = "zbroker.types"
"""The types of a row's fields as a JSON object, in DuckDB's spelling. A row without such a field has no header."""
DIGITS_HEADER = "zbroker.digits"
"""Those of a row's decimals that its JSON may have rounded, as a JSON object of texts."""
EXACT_DIGITS = 15
"""A double keeps so many digits of any decimal."""

_DECIMAL = re.compile(r"DECIMAL\(([1-9][0-9]?),([0-9]{1,2})\)")
_TIMES = re.compile(r"DATE|INTERVAL|TIME(STAMP)?( WITH TIME ZONE|_NS)?|TIMESTAMP(_S|_MS|TZ_NS)")
_WIDTH_MAX = 38


def scale_of(sql_type: str) -> int | None:
    """Returns the digits after a decimal type's point, or None for any other type.

    >>> scale_of("DECIMAL(18,2)"), scale_of("DECIMAL(1,2)"), scale_of("DECIMAL(18,2)[]")
    (2, None, None)
    """
    found = _DECIMAL.fullmatch(sql_type)
    return int(found[2]) if found and int(found[2]) <= int(found[1]) <= _WIDTH_MAX else None


def encode_types(columns: Iterable[tuple[str, str]]) -> bytes:
    """Returns the header's value for the names and types of a result's columns; empty if they need no header.

    >>> encode_types([("day", "DATE"), ("n", "BIGINT")]), encode_types([("n", "BIGINT")])
    (b'{"day":"DATE"}', b'')
    """
    types = {name: sql_type for name, sql_type in columns if _is_declared(sql_type)}
    return msgspec.json.encode(types) if types else b""


def decode_types(header: bytes | None) -> dict[str, str]:
    """Returns the types in a header's value, by the fields' names in a query. Only known types pass.

    >>> decode_types(b'{"day":"DATE","n":"DATE) from other --"}'), decode_types(b"[1]"), decode_types(None)
    ({'day': 'DATE'}, {}, {})
    """
    try:
        types = msgspec.json.decode(header or b"{}", type=dict[str, str])
    except ValueError:
        return {}
    return {name: sql_type for name, sql_type in rename_reserved(types, RESERVED).items() if _is_declared(sql_type)}


def _is_declared(sql_type: str) -> bool:
    return bool(_TIMES.fullmatch(sql_type)) or scale_of(sql_type) is not None
