"""Finds the encoding of a text that an editor, a spreadsheet or PowerShell has saved. Pure.

The library chardet decides. This module only chooses the piece of the text that chardet sees, and the encodings that it
may answer with. Add no tests of letters here: no guess is right for every file, so users can name the encoding instead.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence

ODD_SPACES = re.compile("[\u00a0\u2000-\u200a\u202f\u205f\u3000]")
"""Characters that look like a space, such as the no-break spaces of text that was copied from a web page."""

UTF_8 = "UTF-8"
WESTERN = "Windows-1252"
WIDE = ("UTF-16", "UTF-16-LE", "UTF-16-BE", "UTF-32", "UTF-32-LE", "UTF-32-BE")
"""The encodings in which an ASCII character has NUL bytes. The names without a byte order need a byte order mark."""

UNIT_MAX = 4
"""The bytes of a code unit in UTF-32. So many bytes at the start of a text decide whether it is UTF-16 or UTF-32."""
PIECE_MAX = 1024
"""The most bytes of a line that chardet is asked about. More would take longer, and seldom change its answer."""
_UNITS_MIN = 4
"""The code units that chardet needs to recognize UTF-32 without a byte order mark."""
_UP_TO_LINE_END = re.compile(rb"[\x80-\xff][^\r\n]*[\r\n]?")

_ONLY_NULS_AND_MARKS = bytes.maketrans(bytes(range(0x01, 0xFE)), b"\xe9" * 0xFD)
"""Turns all bytes but NUL and those of a byte order mark into 0xE9. chardet prefers the reading with more letters, so
it would take `{}` in UTF-16 for two Chinese characters. U+00E9 is a letter, while U+E900 and U+E9E9 are none."""
_WITHOUT_ASCII = bytes.maketrans(bytes(range(0x80)), b" " * 0x80)
"""Turns ASCII into spaces. chardet would take a line with `%PDF-` or a control character for binary data."""


def may_be_wide(start: bytes) -> bool:
    """Returns whether a text begins with a NUL byte or a mark that UTF-16 and UTF-32 have, and other text has not."""
    return b"\0" in start[:UNIT_MAX] or start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))


def first_piece(data: bytes) -> bytes:
    r"""Returns the bytes from the first one that is not ASCII to the end of its line. They are empty for ASCII.

    Later lines have no say. So a file keeps its encoding while it grows, and one damaged line does not make all other
    lines of a UTF-8 file count as Windows-1252.

    >>> first_piece(b"n,unit\n1,\xb0C\n2,\xb5m\n")
    b'\xb0C\n'
    """
    found = None if data.isascii() else _UP_TO_LINE_END.search(data)
    return found[0][:PIECE_MAX] if found else b""


def detect_utf8_or_western(data: bytes) -> str:
    """Returns the encoding of a text that is neither ASCII, nor UTF-16 or UTF-32. Its `first_piece` decides.

    The answer need not fit, so the caller must expect errors when it decodes.
    """
    piece = first_piece(data).translate(_WITHOUT_ASCII)
    if len(piece) < PIECE_MAX:
        piece += b" "  # or chardet would take the last bytes for the start of a character that was cut off
    return _ask_chardet(piece, (UTF_8, WESTERN)) or WESTERN


def detect_encoding(start: bytes) -> str:
    r"""Returns the encoding of a text that must be Unicode, such as a configuration file.

    Only the first four bytes count, so a text keeps its encoding while it grows. The decoded text may still begin with
    a byte order mark, as U+FEFF.

    >>> [detect_encoding(start) for start in (b"node", b"\xff\xfen\0", b"\0n\0o")]
    ['UTF-8', 'UTF-16', 'UTF-16-BE']
    """
    if not may_be_wide(start):
        return UTF_8
    piece = start[:UNIT_MAX].translate(_ONLY_NULS_AND_MARKS)
    return _ask_chardet(piece * _UNITS_MIN if len(piece) == UNIT_MAX else piece, WIDE) or UTF_8


def _ask_chardet(piece: bytes, candidates: Sequence[str]) -> str | None:
    """Returns the one of the `candidates` that chardet chooses, if any. This is zbroker's only guess at an encoding."""
    import chardet  # it takes time and memory, and most inputs do not need it

    names = {codecs.lookup(name).name: name for name in candidates}
    found = chardet.detect(piece, include_encodings=names, no_match_encoding=None, compat_names=False)["encoding"]
    return names[codecs.lookup(found).name] if found else None
