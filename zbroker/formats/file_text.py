"""Turns the bytes of a file or a pipe into text with LF, whichever way it was saved. Pure.

ASCII passes through, since it is the same in UTF-8 and in Windows-1252. The first piece that is not ASCII decides the
encoding, through `base.encodings`. That choice is never revised: a later byte that does not fit it is an error.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from itertools import chain

from zbroker.base.encodings import (
    PIECE_MAX,
    UNIT_MAX,
    UTF_8,
    WESTERN,
    WIDE,
    detect_encoding,
    detect_utf8_or_western,
    first_piece,
    may_be_wide,
)
from zbroker.formats.rows import BadInput, Note

_OTHER_FILES = {
    b"PK\x03\x04": "a workbook or a ZIP archive; save the sheet as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "a workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed; pipe it through zcat",
    b"PAR1\x15": "a Parquet file; load it with --parquet FILE",
}
_INVISIBLE = "\ufeff\x1a"
"""Byte order marks, which joined files have in the middle, and the end-of-file mark of DOS."""
_ASCII = bytes(range(128))
_ADVICE = (
    "save it as UTF-8, or name its encoding, such as --encoding cp1252 for Western, cp1250 for Central European or "
    "cp1251 for Cyrillic text"
)


class TextDecoder:
    """Turns the chunks of a text into UTF-8 with LF. The text's lines may end with LF, CR LF or CR.

    UTF-8 passes through unchecked, so that a caller can reject a bad byte together with only its record.

    Args:
        encoding: the text's encoding, if it is known.
        may_be_western: whether Windows-1252 is a candidate besides the Unicode encodings.

    Attributes:
        encoding: None while all bytes have been ASCII. Once it is set, it stays.
    """

    def __init__(self, encoding: str | None = None, *, may_be_western: bool = False) -> None:
        self.encoding = encoding
        self._may_be_western = may_be_western
        self._decoder = codecs.getincrementaldecoder(encoding)() if encoding else None
        self._held = b""
        self._has_begun = False
        self._after_cr = False

    def feed(self, chunk: bytes) -> bytes:
        """Returns the text that is complete with this chunk. An empty chunk is the end.

        Raises:
            ValueError: the input does not go on in its encoding. The error's cause is the codec's error.
        """
        data, self._held = self._held + chunk, b""
        if self.encoding is None:
            if chunk and (waiting := self._waiting_bytes(data)):
                data, self._held = data[:-waiting], data[-waiting:]
                if not data:
                    return b""
            self._choose(data)
        if self._decoder is not None:
            try:
                data = self._decoder.decode(data, not chunk).encode()
            except UnicodeError as error:
                raise ValueError(f"the input begins as {self.encoding}, but is not; save it as UTF-8") from error
        if data:
            after_cr, self._after_cr = self._after_cr, data.endswith(b"\r")
            data = data.removeprefix(b"\n") if after_cr else data
        return _with_lf(data)

    def _waiting_bytes(self, data: bytes) -> int:
        """Returns how many of the last bytes cannot be decided on before more arrive. A complete line never waits."""
        is_wide = not self._has_begun and may_be_wide(data)
        if not self._has_begun and len(data) < UNIT_MAX and (is_wide or not data.endswith(b"\n")):
            return len(data)
        if is_wide or not self._may_be_western:
            return 0
        piece = first_piece(data)
        may_end_within_character = not piece[-1:].isascii() and len(piece) < PIECE_MAX
        return len(piece) if may_end_within_character else 0

    def _choose(self, data: bytes) -> None:
        if not self._may_be_western or (not self._has_begun and may_be_wide(data)):
            self.encoding = detect_encoding(data)
        elif not data.isascii():
            self.encoding = detect_utf8_or_western(data)
        self._has_begun = True
        if self.encoding and self.encoding != UTF_8:
            self._decoder = codecs.getincrementaldecoder(self.encoding)()


def read_text(chunks: Iterable[bytes], encoding: str | None, note: Note, loaded_lines: int = 0) -> Iterator[str]:
    """Yields the text of each chunk. Without an `encoding`, it is UTF-8, UTF-16, UTF-32 or Windows-1252.

    Args:
        loaded_lines: the lines that earlier readings have loaded, and whose encoding needs no second note.

    Raises:
        BadInput: it is no text, or not in one of these encodings.
    """
    line = 1
    decoder, utf8 = TextDecoder(encoding, may_be_western=True), codecs.getincrementaldecoder(UTF_8)()
    for number, chunk in enumerate(chain(chunks, [b""])):
        if number == 0:
            _refuse_other_files(chunk)
        was_undecided = decoder.encoding is None
        try:
            data = decoder.feed(chunk)
            text = utf8.decode(data, not chunk)
        except ValueError as error:
            is_stated = encoding not in (None, WESTERN)  # `--once` passes on the guess of an earlier reading
            raise _undecodable(error.__cause__ or error, line, decoder.encoding, is_stated=is_stated) from None
        if b"\0" in data:
            line += data.count(b"\n", 0, data.index(0))
            raise BadInput(line, f"found a NUL byte, expected text; if the input is text, {_ADVICE}")
        if was_undecided and decoder.encoding == WESTERN:
            found_in_line = line + data.count(b"\n", 0, len(data) - len(data.lstrip(_ASCII)))
            if found_in_line > loaded_lines:
                note("the input is not UTF-8, and is read as Windows-1252; --encoding names another")
        for mark in _INVISIBLE:
            text = text.replace(f"\n{mark}", "\n").removeprefix(mark) if mark in text else text
        line += text.count("\n")
        yield text


def _refuse_other_files(start: bytes) -> None:
    for magic, what in _OTHER_FILES.items():
        if start.startswith(magic):
            raise BadInput(1, f"the input is {what}")


def _with_lf(data: bytes) -> bytes:
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in data else data


def _undecodable(error: BaseException, line: int, encoding: str | None, *, is_stated: bool) -> BadInput:
    """Returns the refusal for a codec's error in the chunk that begins in `line`."""
    if is_stated or not isinstance(error, UnicodeDecodeError):
        return BadInput(line, f"from here on, the input is not {encoding}: {error}")
    if encoding in WIDE:
        return BadInput(line, f"the input begins as {encoding}, but is not; {_ADVICE}")
    return BadInput(
        line + _with_lf(error.object[: error.start]).count(b"\n"),
        f"found the byte 0x{error.object[error.start]:02x}, and the input is neither all UTF-8 nor all Windows-1252; "
        f"{_ADVICE}",
    )
