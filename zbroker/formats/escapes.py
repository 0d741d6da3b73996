"""Reads the backslash escapes that people type in options, and escapes a record's bytes for a terminal. Pure.

A terminal acts on control characters, so a record that was printed as it is could change or hide what the user sees.
"""

from __future__ import annotations

import re

from zbroker.base.text import CONTROL, escape_text

_ESCAPES = {"t": b"\t", "n": b"\n", "r": b"\r", "0": b"\0", "\\": b"\\"}
_ESCAPE = re.compile(r"\\(x[0-9A-Fa-f]{2}|.|$)", re.DOTALL)


def unescape(text: str) -> bytes:
    r"""The bytes that a text with escapes stands for. All other characters stand for their UTF-8.

    >>> unescape(r"\t"), unescape(r"a\x00\n"), unescape("; ")
    (b'\t', b'a\x00\n', b'; ')

    Raises:
        ValueError: a backslash does not begin an escape.
    """
    parts: list[bytes] = []
    end = 0
    for match in _ESCAPE.finditer(text):
        parts.append(_encode_argument(text[end : match.start()]))
        parts.append(_escape_byte(match[1]))
        end = match.end()
    parts.append(_encode_argument(text[end:]))
    return b"".join(parts)


def _encode_argument(text: str) -> bytes:
    """The bytes that an argument had on the command line, even if they were not UTF-8."""
    return text.encode("utf-8", "surrogateescape")


def _escape_byte(name: str) -> bytes:
    if len(name) == 3:
        return bytes([int(name[1:], 16)])
    found = _ESCAPES.get(name)
    if found is None:
        raise ValueError(rf"found '\{name}', expected \t, \n, \r, \0, \xNN or \\")
    return found


def escape_bytes(data: bytes) -> bytes:
    r"""Replaces control characters, and bytes that are not UTF-8, by escapes.

    >>> escape_bytes(b"a\x1b[2J\xff\t\xc3\xa9").decode()
    'a\\x1b[2J\\xff\\té'
    """
    return escape_text(data.decode("utf-8", "backslashreplace")).encode()


def escape_json(line: bytes) -> bytes:
    r"""Replaces control characters in JSON by JSON's own escapes.

    >>> escape_json(b'"\x7f"')
    b'"\\u007f"'
    """
    return CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", line.decode()).encode()
