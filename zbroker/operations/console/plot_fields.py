"""The fields that a plot offers beyond those of an object: the items of a list, and the words of a line of text. Pure.

Instruments often send text such as `ch1 384.2` or `imu {"x": 0.5}`, whose first word is ZeroMQ's topic.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from zbroker.formats import fields

ITEMS_MAX = 12
"""So many items of a list are offered. A plot can name a later item too."""
LINE_BYTES_MAX = 4096

_PREFIX = re.compile(rb"([A-Za-z/][\w/.-]*)[ \t,;:=]+")
_SEPARATORS = re.compile(r"[\s;=]+")
_DECIMAL_COMMA = re.compile(r"[-+]?\d+,\d+")


def read_line(value: bytes | None, reader: fields.FieldReader) -> tuple[bytes | None, dict[Any, Any]]:
    """Returns the name with which a line of text begins, or None, and the fields of the rest.

    >>> [read_line(line, fields.FieldReader()) for line in (b"ch1 384.2", b"0.5,7 V")]
    [(b'ch1', {'value': 384.2}), (None, {'value': ['0.5', '7', 'V']})]
    """
    if not value or len(value) > LINE_BYTES_MAX:
        return None, {}
    name = None
    if prefix := _PREFIX.match(value):
        name = prefix[1]
        value = value[prefix.end() :]
        if found := reader.read(value):
            return name, found
    parts = _SEPARATORS.split(value.decode("latin-1").strip(" \t\r\n\0"))
    if value.startswith((b"{", b"[")) or not all(map(str.isprintable, parts)):
        return None, {}
    # `21,5` may be one number or two, so it stays text.
    words = [word for part in parts for word in ([part] if _DECIMAL_COMMA.fullmatch(part) else part.split(","))]
    return name, {fields.WHOLE: list(filter(None, words))}


def offered(found: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the names and values of the fields, and then those of the lists' first items."""
    named = list(fields.flatten(found))
    yield from named
    for name, value in named:
        if type(value) is list:
            yield from fields.flatten({f"{name}.{index}": item for index, item in enumerate(value[:ITEMS_MAX])})
