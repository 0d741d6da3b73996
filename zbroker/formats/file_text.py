"""A file's bytes as text with LF, whichever way it was saved. Pure."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from itertools import chain

from zbroker.formats.rows import BadInput, Note
from zbroker.formats.text_input import TextDecoder

_OTHER_FILES = {
    b"PK\x03\x04": "a workbook or a ZIP archive; save the sheet as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed; pipe it through zcat",
    b"PAR1\x15": "a Parquet file; load it with --parquet FILE",
}
_ASCII = bytes(range(128))
_NOT_ASCII = bytes(range(128, 256))
_RUN = re.compile(rb"[\x80-\xff]{2,}|[\x81\x8d\x8f\x90\x9d]")
"""Bytes that may not be Western text: several in a row beyond ASCII, or one that Windows-1252 does not have."""
_UTF8_CHARACTER = re.compile(rb"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}")
_USUAL_UTF8 = (b"\xc2", b"\xc3", b"\xe2\x80", b"\xe2\x82", b"\xe2\x84")
"""How Western letters and punctuation begin in UTF-8."""
_SIGNS = "€‚„…‹›‘’“”•–—™\u00a0«»®©°±²³´µ·¼½¾¿¡§ºª£×".encode("cp1252")
_UMLAUTS = "äöüÄÖÜß".encode("cp1252")
_SHARP_S_AND_SIGN = re.compile(rb"(?<=[A-Za-z])\xdf[%b]" % _SIGNS.replace(b"\xd7", b""))
"""As in `groß…`. As UTF-8, it would be a letter of the N'Ko script at the end of a Latin word."""
_INVISIBLE = "\ufeff\x1a"
"""Byte order marks, which joined files have in the middle, and the end-of-file mark of DOS."""


def read_text(chunks: Iterable[bytes], encoding: str | None, note: Note, loaded_lines: int = 0) -> Iterator[str]:
    """Yields the text of each chunk. Without an `encoding`, it is UTF-16 or UTF-32, UTF-8, or else Windows-1252.

    Args:
        loaded_lines: the lines that earlier readings have loaded, and whose encoding needs no second note.

    Raises:
        BadInput: it is no text, or not in one of these encodings.
    """
    line, held, found = 1, b"", ""
    unified, stated = TextDecoder(), codecs.getincrementaldecoder(encoding)() if encoding else None
    for number, chunk in enumerate(chain(chunks, [b""])):
        if number == 0:
            _refuse_other_files(chunk)
        try:
            data = stated.decode(chunk, not chunk).encode() if stated else chunk
            data = held + (unified.feed(data) if data or not chunk else b"")
        except UnicodeError as error:
            raise BadInput(line, f"from here on, the input is not {encoding}: {error}") from None
        except ValueError as error:
            raise BadInput(line, str(error)) from None
        whole = _whole_characters(data) if chunk else len(data)
        data, held = data[:whole], data[whole:]
        if b"\0" in data:
            raise BadInput(line + data.count(b"\n", 0, data.index(0)), "found a NUL byte, expected text")
        if not found and not data.isascii():
            is_utf8 = _first_not_utf8(data) is None and not _SHARP_S_AND_SIGN.sub(b"", data).isascii()
            found = "utf-8" if is_utf8 else "cp1252"
            found_in_line = line + data.count(b"\n", 0, len(data) - len(data.lstrip(_ASCII)))
            if not is_utf8 and _first_not_western(data) is None and found_in_line > loaded_lines:
                note("the input is not UTF-8, and is read as Windows-1252; --encoding names another")
        text = _decode(data, found, line)
        for mark in _INVISIBLE:
            text = text.replace(f"\n{mark}", "\n").removeprefix(mark) if mark in text else text
        line += text.count("\n")
        yield text


def _refuse_other_files(start: bytes) -> None:
    for magic, what in _OTHER_FILES.items():
        if start.startswith(magic):
            raise BadInput(1, f"the input is {what}")


def _whole_characters(data: bytes) -> int:
    """The length without a last character that may go on in the next chunk."""
    tail = data[-4:]
    if ascii_part := len(tail.rstrip(_NOT_ASCII)):
        return len(data) - len(tail) + ascii_part
    start = max(at for at, byte in enumerate(tail) if byte >= 0xC0 or at == 0) if tail else 0
    return len(data) - len(tail) + start


def _first_not_utf8(data: bytes) -> int | None:
    try:
        data.decode()
    except UnicodeDecodeError as error:
        return error.start
    return None


def _first_not_western(data: bytes) -> int | None:
    odd = {run for run in set(_RUN.findall(data)) if not _is_western(run)}
    return next(found.start() for found in _RUN.finditer(data) if found[0] in odd) if odd else None


def _is_western(run: bytes) -> bool:
    """Returns whether bytes beyond ASCII are Windows-1252, rather than UTF-8 or a word of another script.

    A letter before a sign, as in `groß“` or `café »`, is valid UTF-8 too, but only of rare characters.
    """
    if "\ufffd" in run.decode("cp1252", "replace"):
        return False
    for character in _UTF8_CHARACTER.findall(run):
        if character.startswith(_USUAL_UTF8) or character[1:].translate(None, _SIGNS):
            return False
    letters = run.translate(None, _SIGNS)
    return len(letters) < 4 or not letters.translate(None, _UMLAUTS)


def _decode(data: bytes, encoding: str, line: int) -> str:
    if encoding == "cp1252":
        odd = _first_not_western(data)
        if odd is None:
            return data.decode(encoding)
        at = max(odd, _first_not_utf8(data) or 0)  # up to there, one of the two encodings fits
    else:
        try:
            return data.decode()
        except UnicodeDecodeError as error:
            at = error.start
    raise BadInput(
        line + data.count(b"\n", 0, at),
        f"found the byte 0x{data[at]:02x}, and the input is neither all UTF-8 nor all Windows-1252; save it as UTF-8, "
        "or name its encoding, such as --encoding cp1252 for Western, cp1250 for Central European or cp1251 for "
        "Cyrillic text",
    )
