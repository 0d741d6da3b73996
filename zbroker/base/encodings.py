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
"""The bytes of a code unit in UTF-32. So many bytes show whether a text begins as ASCII."""
PIECE_MAX = 1024
"""The most bytes of a line that chardet is asked about. More would take longer, and seldom change its answer."""
WIDE_PIECE = 128
"""The bytes that chardet sees of a text that begins with NUL bytes. It needs a NUL in 3 % of UTF-16's code units, so
two ASCII characters at the start give it that share."""
_WIDE_MIN = 16
"""Without a byte order mark, chardet needs so many bytes of UTF-16 or UTF-32. A shorter text is repeated."""
_UP_TO_LINE_END = re.compile(rb"[\x80-\xff][^\r\n]*[\r\n]?")


def begins_as_ascii(start: bytes) -> bool:
    """Returns whether a text begins with ASCII characters of one byte each, which rules out UTF-16 and UTF-32."""
    return start[:UNIT_MAX].isascii() and b"\0" not in start[:UNIT_MAX]


def first_piece(data: bytes) -> bytes:
    r"""Returns the bytes from the first one that is not ASCII to the end of its line. They are empty for ASCII.

    Later lines have no say. So a file keeps its encoding while it grows, and one damaged line does not make all other
    lines of a UTF-8 file count as Windows-1252.

    >>> first_piece(b"n,unit\n1,\xb0C\n2,\xb5m\n")
    b'\xb0C\n'
    """
    found = None if data.isascii() else _UP_TO_LINE_END.search(data)
    return found[0][:PIECE_MAX] if found else b""


def choose_encoding(data: bytes, candidates: Sequence[str]) -> str:
    """Asks chardet which of the `candidates` a text is in. This is zbroker's only guess at a file's encoding.

    The answer need not fit, so the caller must expect errors when it decodes. It is the last candidate if chardet
    names none, as for a lone `€` or a short line with a control character.
    """
    import chardet  # most inputs are ASCII, and need not wait for this import

    if b"\0" in data[:UNIT_MAX]:
        # Where its lines end is not known yet, and chardet needs whole code units.
        piece = data[: min(WIDE_PIECE, len(data) - len(data) % UNIT_MAX)]
        if len(piece) < _WIDE_MIN:
            piece *= _WIDE_MIN // UNIT_MAX
    else:
        piece = first_piece(data)
    names = {codecs.lookup(name).name: name for name in candidates}
    found = chardet.detect(piece, include_encodings=names, no_match_encoding=None, compat_names=False)
    return names[codecs.lookup(found["encoding"]).name] if found["encoding"] else candidates[-1]


def detect_encoding(start: bytes) -> str:
    r"""Returns the encoding of a text that must be Unicode, such as a configuration file.

    The decoded text may still begin with a byte order mark, as U+FEFF.

    >>> [detect_encoding(start) for start in (b"node", b"\xff\xfen\0", b"\0n\0o")]
    ['UTF-8', 'UTF-16', 'UTF-16-BE']
    """
    return UTF_8 if begins_as_ascii(start) else choose_encoding(start, (*WIDE, UTF_8))
