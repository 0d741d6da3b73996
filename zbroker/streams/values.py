"""Decodes the values that an app reads from topics, and encodes the keys and values that it writes.

`decoder` chooses the function for a stream's declared type. It tries the strict, fast decoder first, and makes a second
attempt only for a value that fails: JSON as devices print it is repaired, and numbers as pandas writes them are fitted
to the type (`declared_numbers`). `key_bytes` gives equal keys the same bytes, such as 17 and 17.0, so that they meet in
one task and one group. State and values between stages have another format, which keeps their types (`codec`).

NumPy's and pydantic's types are known by their modules, if the program has imported those. zbroker needs neither.
"""

from __future__ import annotations

import codecs
import contextlib
import importlib
import json
import re
import sys
from collections import deque
from collections.abc import Callable
from fractions import Fraction
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from zbroker.client import serializers
from zbroker.client.python_json import is_nan, validate_content, validate_json, with_raw_floats
from zbroker.client.python_values import from_model, from_pandas
from zbroker.client.python_values import from_numpy as from_numpy
from zbroker.client.python_values import is_numpy as is_numpy
from zbroker.client.serializers import Deserializer, Serializer, ToBytes, make_serializer, to_bytes
from zbroker.errors import InvalidApp, SerializationError
from zbroker.formats.values import as_json, repaired_json, why_no_message
from zbroker.protocol.messages import TopicSchema
from zbroker.streams.declared_numbers import NumberFitter
from zbroker.streams.pydantic_types import adapter, is_field_type, is_model, is_secret, needs_pydantic

TEXT_TYPES = (IPv4Address, IPv6Address, IPv4Network, IPv6Network, PurePath, Fraction, complex, ZoneInfo)
"""Classes of the standard library that msgspec lacks, and whose instances can be made again from their text."""
_REFUSED_FLOAT = "got `float`"
_MARKS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}

# NumPy and pydantic ---


def widened(value: Any) -> Any:
    """An array of NumPy with 64 bits a number, for a sum: in its own type, a sum overflows without a word."""
    if not is_numpy(type(value)) or value.dtype.kind not in "iuf" or value.dtype.itemsize >= 8:
        return value
    return value.astype("float64" if value.dtype.kind == "f" else "int64")


def to_plain(value: Any, mode: str = "json") -> Any:
    """msgspec's `enc_hook`: a value of NumPy, pandas or pydantic in types that msgspec knows."""
    if is_numpy(type(value)):
        return from_numpy(value)
    if (plain := from_pandas(value)) is not value:
        return plain
    if is_model(type(value)):
        return from_model(value, mode)
    if isinstance(value, TEXT_TYPES):
        return str(value)
    if isinstance(value, deque):
        return list(value)
    if isinstance(value, re.Pattern):
        return value.pattern
    if is_field_type(type(value)) and not is_secret(type(value)):  # as keys, all secrets would be the same
        return adapter(type(value)).dump_python(value, mode="json")
    raise TypeError(
        f"a {type(value).__name__} cannot be written; use numbers, text, times, lists, dicts, Structs, dataclasses, "
        "NumPy's values or pydantic models"
    )


def _from_plain(is_json: bool, kind: Any, value: Any) -> Any:
    """msgspec's `dec_hook`."""
    if is_model(kind) and is_json:  # a strict model takes a time as text only from JSON
        return validate_json(kind.model_validate_json, json.dumps(value).encode())
    if is_model(kind):
        return validate_content(kind.model_validate, value)
    if is_field_type(kind):
        return adapter(kind).validate_python(value)
    if isinstance(kind, type) and issubclass(kind, TEXT_TYPES) and isinstance(value, str):
        return kind(value)
    origin = getattr(kind, "__origin__", kind)
    if not isinstance(origin, type) or not is_numpy(origin):
        return value  # msgspec says what it has expected
    numpy = sys.modules["numpy"]
    is_array = issubclass(origin, numpy.ndarray)
    found = numpy.asarray(value)
    if found.ndim and found.dtype.hasobject and {int, float, type(None)}.issuperset(map(type, found.flat)):
        found = found.astype(float) if None in found else found  # JSON has null for NaN, also in an app's results
    if (found.ndim > 0) != is_array or found.dtype.kind not in "biuf":
        raise TypeError(f"Expected {'an array of numbers' if is_array else 'a number'}, got {value!r:.80}")
    wanted = _item_type(kind) if is_array else kind
    if wanted is not None:
        with numpy.errstate(invalid="ignore"):  # NaN as an integer is refused below
            found, given = found.astype(wanted), found
        if found.dtype.kind != "f" and (found != given).any():
            raise ValueError(f"{value!r:.80} does not fit into {found.dtype}")
    return found if is_array else found[()]


def _item_type(array: Any) -> type | None:
    """The `float32` of `NDArray[float32]`."""
    for argument in getattr(array, "__args__", ())[-1:]:
        item = getattr(argument, "__args__", (argument,))[0]
        if isinstance(item, type) and is_numpy(item):
            return item
    return None


# Reading ---


def decoder(value_type: Any, deserializer: Deserializer) -> Callable[[bytes], Any]:
    """The function that decodes a topic's values. Raises `InvalidApp` if there is none for the arguments."""
    if callable(deserializer) and (function := serializers.deserializer(deserializer)):
        return function
    if deserializer not in ("json", "msgpack", None):
        raise InvalidApp(f'deserializer: found {deserializer!r}, expected "json", "msgpack" or a function')
    if deserializer != "msgpack" and value_type in (str, str | None):
        return _decode_text
    if deserializer is None or value_type in (bytes, bytes | None):
        return bytes
    if deserializer == "json" and is_model(value_type):
        return _repairing(value_type.model_validate_json)
    if needs_pydantic(value_type):
        return _pydantic_decoder(value_type, deserializer)
    try:
        if deserializer == "msgpack":
            return _msgpack_decoder(value_type)
        return _json_decoder(value_type)
    except (TypeError, NameError) as error:
        advice = "; for such a union, declare it as a pydantic model" if "union" in str(error) else ""
        raise InvalidApp(f"values cannot be decoded as {value_type!r}: {error}{advice}") from None


def decode_message(decode_json: Callable[[bytes], Any], schema: TopicSchema, raw: bytes) -> Any:
    """Returns a value of a Protobuf topic as a JSON decoder returns its fields, or raises `SerializationError`."""
    text = as_json(raw, schema)
    if text is raw and (cause := why_no_message(raw, schema)):
        raise SerializationError(cause)
    return decode_json(text)


def encoding_of(decode: Callable[[bytes], Any], deserializer: Deserializer) -> str | None:
    """Returns the encoding that a result of `decoder` assumes; None for bytes, text and the application's function."""
    return deserializer if isinstance(deserializer, str) and decode not in (bytes, _decode_text) else None


def without_mark(raw: bytes) -> bytes:
    """Returns text as UTF-8 without a byte order mark, with which programs on Windows begin their files."""
    encoding = _MARKS.get(raw[:3]) or _MARKS.get(raw[:2])
    return raw.decode(encoding).encode() if encoding else raw


def _decode_text(raw: bytes) -> str:
    return without_mark(raw).decode()


def _repaired(raw: bytes) -> bytes:
    """Returns a device's JSON as Python writes it. Other values stay as they are, so that errors describe them."""
    try:
        text = repaired_json(raw)
        json.loads(text)
    except (ValueError, RecursionError):
        return without_mark(raw)
    return text.encode()


def _repairing(strict: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    def decode(raw: bytes) -> Any:
        try:
            return strict(raw)
        except ValueError:
            repaired = _repaired(raw)
            if repaired == raw.strip() and b"NaN" not in raw:
                raise
        return validate_json(strict, repaired)

    return decode


def _pydantic_decoder(value_type: Any, deserializer: str) -> Callable[[bytes], Any]:
    pydantic = importlib.import_module("pydantic")
    try:
        checker = pydantic.TypeAdapter(value_type)
    except (pydantic.PydanticUserError, NameError) as error:
        raise InvalidApp(
            f"values cannot be decoded as {value_type!r}: it has parts that only pydantic can check, and others that "
            f"pydantic cannot read ({str(error).partition('. ')[0]}); declare it as a pydantic model"
        ) from None
    if deserializer == "msgpack":
        return lambda raw: validate_content(checker.validate_python, msgspec.msgpack.decode(raw))
    return _repairing(checker.validate_json)


def _number_fitter(value_type: Any) -> Callable[[Any], Any]:
    """Returns a function that fits a value's numbers to a type. The type is inspected only if a value needs that."""
    fitter = cache(lambda: NumberFitter(msgspec.inspect.type_info(value_type)))
    return lambda value: value if is_nan(value) else fitter().fit(value)  # None would be a tombstone


def _msgpack_decoder(value_type: Any) -> Callable[[bytes], Any]:
    """Returns a decoder that also takes numbers as pandas has them."""
    strict = msgspec.msgpack.Decoder(value_type, dec_hook=partial(_from_plain, False)).decode
    fit = _number_fitter(value_type)

    def decode(raw: bytes) -> Any:
        try:
            return strict(raw)
        except msgspec.ValidationError as error:
            if _REFUSED_FLOAT not in str(error):
                raise
        msgspec.msgpack.decode(raw, type=msgspec.Raw)  # no array is made as long as it only claims to be
        return strict(msgspec.msgpack.encode(fit(msgspec.msgpack.decode(raw))))

    return decode


def _json_decoder(value_type: Any) -> Callable[[bytes], Any]:
    """Returns a decoder that also takes JSON as devices print it, and numbers as pandas has them."""
    hook = partial(_from_plain, True)
    strict = msgspec.json.Decoder(value_type, dec_hook=hook).decode
    fit = _number_fitter(value_type)

    def fitted(raw: bytes) -> bytes:
        return msgspec.json.encode(fit(with_raw_floats(raw)))

    def decode(raw: bytes) -> Any:
        try:
            return strict(raw)
        except (msgspec.DecodeError, UnicodeError) as error:
            is_about_floats = _REFUSED_FLOAT in str(error) or b"NaN" in raw or b"Infinity" in raw
            text = None
            if is_about_floats:
                with contextlib.suppress(ValueError, RecursionError):
                    text = fitted(raw)
            if text is None:
                if (repaired := _repaired(raw)) == raw:
                    raise
                return decode(repaired)
        try:
            return strict(text)
        except msgspec.ValidationError:
            raise
        except msgspec.DecodeError:  # NaN or infinity is left
            return msgspec.convert(json.loads(text), value_type, dec_hook=hook, str_keys=True)

    decode.strict = strict  # type: ignore[attr-defined]
    return decode


def decode_all(decode: Callable[[bytes], Any], raws: list[Any]) -> list[Any] | None:
    """Many values without a loop in Python. None if one needs care, or if the function is the application's own."""
    quick = bytes if decode is bytes else getattr(decode, "strict", None)
    with contextlib.suppress(Exception):
        if decode is _decode_text and codecs.BOM_UTF8 not in b"".join(raws):
            quick = bytes.decode
        if callable(quick):
            values = list(map(quick, raws))
            return values if len(values) == len(raws) else None  # `map` takes a StopIteration for the end
    return None


# Writing ---

_encode_json = msgspec.json.Encoder(enc_hook=to_plain).encode
_encode_key = msgspec.json.Encoder(enc_hook=to_plain, order="deterministic").encode


def to_json(value: Any) -> bytes | None:
    """The default serializer of results. Bytes stay as they are, and None is a tombstone."""
    return value if value is None or type(value) is bytes else _encode_json(value)


def all_to_json(values: list[Any]) -> list[bytes] | None:
    """`to_json` of many values without a loop in Python. None if one needs care."""
    if {type(None), bytes}.isdisjoint(map(type, values)):
        with contextlib.suppress(Exception):
            encoded = list(map(_encode_json, values))
            return encoded if len(encoded) == len(values) else None
    return None


def result_serializer(choice: Serializer) -> ToBytes:
    """The function behind the `serializer` of `Stream.to`."""
    if choice == "json":
        return to_json
    if choice == "msgpack":
        choice = msgspec.msgpack.Encoder(enc_hook=to_plain).encode
    return make_serializer(choice, "result") or to_bytes


def key_bytes(key: Any, *, keeps_floats: bool = False) -> bytes | None:
    """A key as it is stored: text as UTF-8, and anything else but bytes as JSON. Equal numbers are the same key.

    >>> key_bytes("ann"), key_bytes(17), key_bytes(("ann", 17.0)), key_bytes(float("nan"))
    (b'ann', b'17', b'["ann",17]', None)

    Args:
        keeps_floats: as in state of the first format, where 17.0 within a tuple is not 17.
    """
    if isinstance(key, str):
        return key.encode()
    if key is None or isinstance(key, bytes):
        return key
    if type(key) is int:
        return b"%d" % key
    key = from_numpy(key)
    if isinstance(key, float) and key != key:
        return None
    encoded = _encode_key(_without_fractions(key) if isinstance(key, float) else key)
    if encoded.startswith(b'"'):  # a UUID, a date or an enum is the same key as its text
        return key_bytes(msgspec.json.decode(encoded))
    if keeps_floats or (b".0" not in encoded and b"e" not in encoded):
        return encoded
    return _encode_json(_without_fractions(msgspec.json.decode(encoded)))


def _without_fractions(value: Any) -> Any:
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, list):
        return list(map(_without_fractions, value))
    if isinstance(value, dict):
        return {name: _without_fractions(item) for name, item in value.items()}
    return value
