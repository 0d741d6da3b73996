"""Writes and reads the header that says which fields of a record are exact decimal numbers. Pure.

A stream app stores a `Decimal` as a JSON string, such as "19.90", so that no digit changes. A reader such as the SQL
bridge could not tell that from a text. So the rows of an app's table or of a view list such fields in a header.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

import msgspec

from zbroker.client.records import Headers

DECIMALS_HEADER = "zbroker.decimals"
"""The names of a row's fields that are decimals, as a JSON list. A view writes their values as JSON numbers."""

_DECIMAL = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:E[-+][0-9]{1,3})?")


def decimal_in(value: Any) -> Decimal | None:
    """Returns the number in a string that is spelled as `Decimal` spells it. An id such as 007 is no number.

    >>> [decimal_in(value) for value in ("-0.10", "1E+3", "007", "1E3", "1,5", " 1", 1)]
    [Decimal('-0.10'), Decimal('1E+3'), None, None, None, None, None]
    """
    return Decimal(value) if type(value) is str and _DECIMAL.fullmatch(value) else None


def decimal_headers(row: Any) -> Headers:
    """Returns the header for a dict's or an object's decimals, or no header if the row has none."""
    if isinstance(row, dict):
        fields = row
    else:
        fields = getattr(row, "__dict__", None) or {
            name: getattr(row, name, None) for name in getattr(row, "__slots__", ())
        }
    if Decimal not in map(type, fields.values()):
        return ()
    return headers_for_fields([str(name) for name, value in fields.items() if type(value) is Decimal])


def headers_for_fields(names: list[str]) -> Headers:
    """Returns the header that declares some fields as decimals, or no header without such fields."""
    return ((DECIMALS_HEADER, msgspec.json.encode(names)),) if names else ()


def decimal_fields(headers: Headers) -> list[str]:
    """Returns the fields that a record's headers declare as decimals."""
    try:
        return msgspec.json.decode(dict(headers).get(DECIMALS_HEADER) or b"[]", type=list[str])
    except (ValueError, msgspec.DecodeError):
        return []
