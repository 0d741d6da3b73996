"""A file's bytes as text with LF, whichever way it was saved. Pure."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from string import ascii_letters

from zbroker.formats.rows import BadInput, Note
from zbroker.formats.text_input import TextDecoder

_OTHER_FILES = {
    b"PK\x03\x04": "a workbook or a ZIP archive; save the sheet as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed; pipe it through zcat",
    b"PAR1\x15": "a Parquet file; load it with --parquet FILE",
}
_ASCII = bytes(range(128))
_IN_WORDS = ascii_letters.encode() + bytes(range(128, 256))
_WORD_MAX = 64
_CELL = re.compile(rb'[^\n\t,;"]+')
_SHARP_S_AND_SIGN = re.compile(rb"(?<=[A-Za-z])\xdf[\x80-\xbf]")
"""As in `groß…`. As UTF-8, it would be a letter of the N'Ko script at the end of a Latin word."""
_TWO_LETTERS = re.compile(rb"(?:[^\0-\x7f%b][\x80-\xff]*){2}" % "„“”…–\u00a0«»°½".encode("cp1252"))
"""In one run of bytes beyond ASCII. Single letters and punctuation tell too little: chardet takes `m³/h` for Polish."""
_WESTERN_UTF8 = re.compile(rb"[\xc2\xc3\xe2]")
"""How Western characters begin in UTF-8. Other pairs, such as `É”`, are valid UTF-8 by chance."""
_CODE_PAGES = (
    *("cp1252", "cp1250", "cp1251", "koi8-r", "cp866", "cp1253", "cp1255", "cp1256", "cp874"),
    *("cp932", "euc-jp", "gb18030", "big5", "cp949"),
)
"""What chardet chooses from: the usual encodings of each script. Rarer ones would claim more short Western texts."""
_INVISIBLE = "\ufeff\x1a"
"""Byte order marks, which joined files have in the middle, and the end-of-file mark of DOS."""


def read_text(chunks: Iterable[bytes], encoding: str | None, note: Note, loaded_lines: int = 0) -> Iterator[str]:
    """Yields the text of each chunk. Without an `encoding`, it is UTF-16 or UTF-32, UTF-8, or else Windows-1252.

    Args:
        loaded_lines: the lines that earlier readings have loaded, and whose encoding needs no second note.

    Raises:
        BadInput: it is no text, or not in one of these encodings.
    """
    line, held, is_utf8, western = 1, b"", False, _WesternText()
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
        whole = _whole_words(data) if chunk else len(data)
        data, held = data[:whole], data[whole:]
        if b"\0" in data:
            raise BadInput(line + data.count(b"\n", 0, data.index(0)), "found a NUL byte, expected text")
        is_first = not (is_utf8 or western.cells or data.isascii())
        is_utf8 = is_utf8 or (is_first and _is_utf8(data))
        try:
            text = data.decode() if is_utf8 or data.isascii() else western.decode(data)
        except UnicodeDecodeError as error:
            at = max(error.start, _first_not_utf8(data) or 0)  # up to there, one of the two encodings fits
            raise BadInput(
                line + data.count(b"\n", 0, at),
                f"found the byte 0x{data[at]:02x}, and the input seems to be neither all UTF-8 nor all "
                "Windows-1252; save it as UTF-8, or name its encoding, such as --encoding cp1252 for Western, cp1250 "
                "for Central European or cp1251 for Cyrillic text",
            ) from None
        if is_first and western.cells and line + data.count(b"\n", 0, data.index(western.cells[0])) > loaded_lines:
            note("the input is not UTF-8, and is read as Windows-1252; --encoding names another")
        for mark in _INVISIBLE:
            text = text.replace(f"\n{mark}", "\n").removeprefix(mark) if mark in text else text
        line += text.count("\n")
        yield text


def _refuse_other_files(start: bytes) -> None:
    for magic, what in _OTHER_FILES.items():
        if start.startswith(magic):
            raise BadInput(1, f"the input is {what}")


def _whole_words(data: bytes) -> int:
    """Returns the length without a last word that may go on in the next chunk. Of a long word, one character waits."""
    tail = data[-_WORD_MAX:]
    end = len(tail.rstrip(_IN_WORDS))
    if not end and len(tail) == _WORD_MAX:
        end = max((at for at, byte in enumerate(tail) if not 0x80 <= byte < 0xC0), default=len(tail))
    return len(data) - len(tail) + end


def _is_utf8(data: bytes) -> bool:
    """Returns whether bytes are UTF-8 with characters beyond ASCII."""
    return _first_not_utf8(data) is None and not _SHARP_S_AND_SIGN.sub(b"", data).isascii()


def _first_not_utf8(data: bytes) -> int | None:
    try:
        data.decode()
    except UnicodeDecodeError as error:
        return error.start
    return None


class _WesternText:
    """Decodes Windows-1252 for as long as chardet reads the input in the same way.

    Its other answers are not used, because it often confuses the code pages of short texts.

    Attributes:
        cells: what chardet is shown: for each byte beyond ASCII, the first cell that has it. So one foreign word counts
            among a million numbers, and an endless pipe needs at most 128 calls.
    """

    def __init__(self) -> None:
        self.cells: list[bytes] = []
        self._seen = _ASCII

    def decode(self, data: bytes) -> str:
        """Returns the text of the next chunk, or raises `UnicodeDecodeError`."""
        text = data.decode("cp1252")
        if not data.translate(None, self._seen):
            return text
        starts = []
        for cell in _CELL.finditer(data):
            if not cell[0].isascii() and (new := cell[0].translate(None, self._seen)):
                starts.append(cell.start() + cell[0].index(new[0]))
                if _is_utf8(cell[0]) and (_WESTERN_UTF8.search(cell[0]) or _TWO_LETTERS.search(cell[0])):
                    raise UnicodeDecodeError("cp1252", data, starts[-1], cell.end(), "a part is UTF-8")
                self._seen += bytes(set(new))
                self.cells.append(cell[0])
        sample = b"\n".join([*self.cells, b""])
        if not _TWO_LETTERS.search(sample):
            return text
        import chardet  # it takes 40 MiB and 0.2 s, which most input does without

        found = chardet.detect(sample, include_encodings=_CODE_PAGES, no_match_encoding=None, compat_names=False)[
            "encoding"
        ]
        if not found or sample.decode(found, "replace") != sample.decode("cp1252"):
            raise UnicodeDecodeError("cp1252", data, starts[0], len(data), f"it resembles {found}")
        return text
