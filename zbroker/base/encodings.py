"""Text as editors, PowerShell and web pages leave it. Pure."""

from __future__ import annotations

import re

ODD_SPACES = re.compile("[\u00a0\u2000-\u200a\u202f\u205f\u3000]")
"""Characters that look like a space, such as the no-break spaces of text that was copied from a web page."""

_BEGINNINGS = (
    (rb"\xff\xfe\0\0|[^\0]\0\0\0", "UTF-32LE"),
    (rb"\0\0\xfe\xff|\0\0\0[^\0]", "UTF-32BE"),
    (rb"\xff\xfe|[^\0]\0[^\0]\0", "UTF-16LE"),
    (rb"\xfe\xff|\0[^\0]\0[^\0]", "UTF-16BE"),
)


def detect_encoding(start: bytes) -> str:
    r"""A text's encoding by its first four bytes: a byte order mark, or the zeros of ASCII characters.

    Decoding keeps the mark, as U+FEFF.

    >>> [detect_encoding(start) for start in (b"node", b"\xff\xfen\0", b"\0n\0o")]
    ['UTF-8', 'UTF-16LE', 'UTF-16BE']
    """
    return next((name for form, name in _BEGINNINGS if re.match(form, start)), "UTF-8")
