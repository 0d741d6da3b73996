"""Reads JSON as pandas and `json.dumps` write it: with `1.0` for an integer, and NaN for an empty cell. Pure.

Each decoder here first tries the value as it is, so a value that fits its type is never changed.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

_NAN = msgspec.Raw(b"NaN")

_WITH_ZEROS = re.compile(rb"(-?[0-9]{1,300})\.0+")
_WITH_EXPONENT = re.compile(rb"-?[0-9]+(?:\.[0-9]+)?[eE]\+?[0-9]+")
_decode_standard = msgspec.json.Decoder().decode
_decode_keeping_digits = json.JSONDecoder(parse_float=msgspec.Raw, parse_constant=msgspec.Raw).decode


def whole_number(number: bytes) -> int | None:
    """Returns the integer that a float in JSON stands for. Returns None for a fraction, and for any other JSON.

    >>> [whole_number(number) for number in (b"1.0", b"-0.00", b"1e+16", b"1.5", b"1", b"1e999")]
    [1, 0, 10000000000000000, None, None, None]
    """
    if found := _WITH_ZEROS.fullmatch(number):
        return int(found[1])
    if _WITH_EXPONENT.fullmatch(number) and float(number).is_integer():
        return int(float(number))
    return None


def decode_json(raw: bytes) -> Any:
    """Returns the content of JSON that may have `NaN` and `Infinity`."""
    try:
        return _decode_standard(raw)
    except msgspec.DecodeError as error:
        if b"NaN" not in raw and b"Infinity" not in raw:
            raise
        try:
            return json.loads(raw.decode())
        except ValueError:
            raise error from None


def with_raw_floats(raw: bytes) -> Any:
    """Returns the content of JSON with a `Raw` for each float, which is encoded again with the same digits."""
    return _decode_keeping_digits(raw.decode())


def validate_json(validate: Callable[[bytes], Any], raw: bytes) -> Any:
    """Returns what a validator of pydantic makes of JSON. A NaN that its field refuses is tried as null."""
    try:
        return validate(raw)
    except ValueError as error:
        places = _refused_nans(error)
        if not places:
            raise
    content = with_raw_floats(raw)
    for place in places:
        _clear_nan(content, place)
    return validate(msgspec.json.encode(content))


def validate_content(validate: Callable[[Any], Any], content: Any) -> Any:
    """Returns what a validator of pydantic makes of decoded content. A NaN that its field refuses is tried as None."""
    try:
        return validate(content)
    except ValueError as error:
        places = _refused_nans(error)
        if not places:
            raise
    for place in places:
        _clear_nan(content, place)
    return validate(content)


def is_nan(value: Any) -> bool:
    """Returns whether a value is NaN, as a float or from `with_raw_floats`."""
    return math.isnan(value) if type(value) is float else type(value) is msgspec.Raw and value == _NAN


def _refused_nans(error: ValueError) -> list[Sequence[str | int]]:
    """Returns the paths of the fields whose NaN pydantic has refused."""
    problems = error.errors() if hasattr(error, "errors") else []
    return [problem["loc"] for problem in problems if is_nan(problem["input"])]


def _clear_nan(content: Any, path: Sequence[str | int]) -> None:
    """Replaces the NaN at a path with None. Steps that the content lacks name the members of unions."""
    inner: Any = content
    for step in path:
        is_item = type(inner) is list and type(step) is int and step < len(inner)
        if is_item or (isinstance(inner, dict) and step in inner):
            if is_nan(inner[step]):
                inner[step] = None
            inner = inner[step]
