"""Reads a MessagePack str in a record as its bytes. PHP, Perl and Ruby pack keys and values as str.

Only data that the usual decoder refuses are converted, so other records cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgpack
import msgspec

T = TypeVar("T")

_check_complete = msgspec.msgpack.Decoder(msgspec.Raw).decode
_encode = msgspec.msgpack.Encoder().encode


def convert_headers(headers: object) -> object:
    """Returns headers with their names as text. Bytes of a name that are not UTF-8 are escaped."""
    return list(map(_convert_header, headers)) if isinstance(headers, tuple) else headers


def _convert_header(header: object) -> object:
    match header:
        case (bytes(name), value):
            return name.decode(errors="backslashreplace"), value
    return header


def convert_record(record: object) -> object:
    """Returns a record with the names of its headers as text."""
    match record:
        case (delta, key, value, headers) if headers:
            return delta, key, value, convert_headers(headers)
    return record


def _convert_records(records: object) -> object:
    return list(map(convert_record, records)) if isinstance(records, tuple) else records


def decode_with_strings(
    decode: Callable[[Any], T], data: Any, convert: Callable[[object], object] = _convert_records
) -> T:
    """Calls a decoder, and takes each str in the place of a bin as its bytes. Raises what the decoder raises.

    Args:
        convert: `convert_record` or `convert_headers`, if the data are not an array of records.
    """
    try:
        return decode(data)
    except (msgspec.ValidationError, UnicodeDecodeError):
        _check_complete(data)  # msgpack allocates an array at its declared length
    try:
        unpacked = msgpack.unpackb(data, raw=True, use_list=False, strict_map_key=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise msgspec.DecodeError(str(error) or type(error).__name__) from None
    return decode(_encode(convert(unpacked)))
