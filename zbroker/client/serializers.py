"""Turns keys and values into bytes and back, with `"msgpack"`, `"json"` or the user's own functions.

Without a serializer, keys and values are bytes or a str, which is sent as UTF-8. None always stays None.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

import msgspec

from zbroker.client.python_json import decode_json, validate_json
from zbroker.client.python_values import FRAME_ADVICE, from_model, is_frame, is_model, to_python
from zbroker.client.records import Headers
from zbroker.errors import InvalidRequest, SerializationError

Serializer = Literal["msgpack", "json"] | Callable[[Any], bytes | str] | None
Deserializer = Literal["msgpack", "json"] | Callable[..., Any] | None
"""The callable is a function of bytes, or the class of a pydantic model."""
ToBytes = Callable[[Any], bytes | None]
FromBytes = Callable[[bytes], Any]

_ADVICE = {
    "value": 'serializer="msgpack" or "json" carries Python objects',
    "key": 'convert it with str(), or give the producer key_serializer="json"',
}


def to_bytes(value: Any, what: str = "value") -> bytes | None:
    """Returns bytes and None unchanged, and a str as UTF-8. Anything else is a `SerializationError`."""
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise SerializationError(f"the {what} is not valid Unicode: {error}") from None
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    advice = _ADVICE.get(what, "convert it with str()")
    raise SerializationError(f"a {what} is bytes, str or None, and this is a {type(value).__name__}; {advice}")


def _to_encodable(value: Any) -> Any:
    """Converts a value that msgspec does not know, or raises `TypeError`."""
    if is_model(type(value)):
        return from_model(value)
    plain = to_python(value)
    if plain is not value:
        return plain
    if is_frame(value):
        advice = FRAME_ADVICE
    elif hasattr(value, "to_list"):
        advice = "convert it with `to_list()`, or a row with `to_dict()`"
    else:
        advice = "convert it to numbers, text, times, lists or dicts, or pass your own function as the serializer"
    raise TypeError(f"a {type(value).__name__} is unsupported; {advice}")


def builtin_encoder(choice: Serializer) -> Callable[[Any], bytes] | None:
    """Returns msgspec's function for `"msgpack"` or `"json"`, without the handling of None and of errors; else None."""
    if choice == "msgpack":
        return msgspec.msgpack.Encoder(enc_hook=_to_encodable).encode
    if choice == "json":
        return msgspec.json.Encoder(enc_hook=_to_encodable).encode
    return None


def not_serializable(what: str, error: Exception) -> SerializationError:
    """Returns the error for a key or a value on which the serializer has failed."""
    return SerializationError(f"the {what} cannot be serialized: {type(error).__name__}: {error}")


def make_serializer(choice: Serializer, what: str) -> ToBytes | None:
    """The function behind a `serializer` argument; None if `to_bytes` is enough."""
    if choice is None:
        return None
    encode = builtin_encoder(choice) or choice
    if not callable(encode):
        raise InvalidRequest(f'a serializer is "msgpack", "json" or a function, not {choice!r}')

    def serialize(value: Any) -> bytes | None:
        if value is None:
            return None
        try:
            encoded = encode(value)
        except Exception as error:
            raise not_serializable(what, error) from error
        return encoded if type(encoded) is bytes else to_bytes(encoded, f"serialized {what}")

    return serialize


def deserializer(choice: Deserializer) -> FromBytes | None:
    """The function behind a `deserializer` argument. It may raise any exception."""
    if choice is None:
        return None
    if choice == "msgpack":
        return msgspec.msgpack.Decoder().decode
    if choice == "json":
        return decode_json
    if _is_model_of_fields(choice):
        model: Any = choice
        return partial(validate_json, model.model_validate_json)
    if callable(choice):
        return choice
    raise InvalidRequest(f'a deserializer is "msgpack", "json" or a function, not {choice!r}')


def _is_model_of_fields(choice: Any) -> bool:
    """Returns whether a deserializer is a pydantic model that cannot be called with bytes, as a `RootModel` can."""
    return is_model(choice) and choice.__init__ is sys.modules["pydantic.main"].BaseModel.__init__


def checked_headers(headers: Any) -> Headers:
    """Checks headers, and returns them as (str, bytes or None) pairs. A dict's items keep their order."""
    if not headers:
        return ()
    # `isinstance` is slow to say no.
    pairs: Iterable[Any] = headers.items() if type(headers) is not list and isinstance(headers, dict) else headers
    checked: list[tuple[str, bytes | None]] = []
    try:
        for name, content in pairs:
            if type(name) is str and type(content) is bytes and name.isascii():
                checked.append((name, content))
                continue
            if not isinstance(name, str):
                raise SerializationError(f"a header's name is a str, not {name!r}")
            text = name.encode().decode()  # refuses lone surrogates, and makes a plain str of a subclass
            checked.append((text, to_bytes(content, f"header {name!r}")))
    except (TypeError, ValueError) as error:
        raise SerializationError(f"headers are (name, bytes) pairs: {error}") from None
    return tuple(checked)
