"""Spells a row's key as an integer if its key field is a whole number: `1.0` gives the key `1`. Pure.

Programs such as pandas write the same id as `1` in one file, and as `1.0` in the next. As bytes, these would be two
keys, perhaps in two partitions. Stream apps spell their keys by the same rule. The caller can keep the input's
spelling, for a topic that already has keys such as `1.0`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.client.python_json import whole_number
from zbroker.formats.cells import NUMBERS, Kind, as_json_number, kind_of


def whole_keys(
    keys: Sequence[bytes | None], fields: Sequence[bytes], keeps_spelling: Callable[[], bool]
) -> Sequence[bytes | None]:
    """Returns keys in which whole numbers are spelt as integers.

    Args:
        keys: as the input spells them.
        fields: the JSON of each row's key field, which tells numbers from text.
        keeps_spelling: is asked only if a key would change.

    >>> whole_keys([b"1,0", b"1.0", b"1.50"], [b"1.0", b'"1.0"', b"1.50"], lambda: False)
    [b'1', b'1.0', b'1.50']
    """
    whole = {field: b"%d" % number for field in set(fields) if (number := whole_number(field)) is not None}
    if not whole or keeps_spelling():
        return keys
    return list(map(whole.get, fields, keys))


def is_float_spelling(key: bytes) -> bool:
    """Returns whether a stored key is a whole number that is spelt as a float.

    >>> [is_float_spelling(key) for key in (b"1.0", b"7,00", b"1e+16", b"1", b"1.5", b"12e3", b"v1.0")]
    [True, True, True, False, False, False, False]
    """
    text = key.decode(errors="replace")
    kind = kind_of(text)
    if kind not in NUMBERS:
        return False
    mark = "," if kind in (Kind.COMMA, Kind.COMMA_OR_GROUP) else "."
    return whole_number(as_json_number(text, mark).encode()) is not None
