"""An input that is read again while it grows: its whole lines, and whether it still begins as it did. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from zlib import crc32

from zbroker.base.encodings import WESTERN, detect_encoding
from zbroker.formats.file_text import read_text
from zbroker.formats.rows import BadInput

TEXT_ENDS = (b"\n", b"\r")
PIECE_SIZE = 1 << 18


def whole_lines(
    chunks: Iterable[bytes], ends: tuple[bytes, ...], encoding: str | None, takes_rest: Callable[[], bool]
) -> Iterator[bytes]:
    r"""Yields for each chunk the lines that it completes, which may be none.

    Lines are cut before they are decoded, because a file that is being written can end within a character.

    Args:
        ends: the characters that end a line.
        encoding: None detects UTF-16 and UTF-32.
        takes_rest: is asked if the input ends within a line, and says whether that line is yielded too.

    >>> list(whole_lines([b"ab\nc", b"d", b"\ne"], TEXT_ENDS, None, lambda: False))
    [b'ab\n', b'', b'cd\n']
    """
    held = bytearray()
    width = _unit_width(encoding) if encoding else 0
    searched = 0
    for chunk in chunks:
        held += chunk
        if not width and (len(held) >= 4 or held.endswith(b"\n")):
            width = _unit_width(detect_encoding(bytes(held[:4])))
        size = _end_of_last_line(held, searched, ends, width) if width else 0
        yield bytes(memoryview(held)[:size])
        del held[:size]
        searched = max(0, len(held) - 4)
    if not width and (size := _end_of_last_line(held, 0, ends, 1)):
        yield bytes(held[:size])
        del held[:size]
    if held and takes_rest():
        for start in range(0, len(held), PIECE_SIZE):
            yield bytes(held[start : start + PIECE_SIZE])


def _unit_width(encoding: str) -> int:
    """Returns the bytes of a line end in an encoding, without a byte order mark."""
    return len("\n\n".encode(encoding)) - len("\n".encode(encoding))


def _end_of_last_line(data: bytearray, start: int, ends: tuple[bytes, ...], width: int) -> int:
    """Returns the index behind the last line end from `start` on, or 0."""
    last = 0
    for unit in {pad(end, width, b"\0") for end in ends for pad in (bytes.ljust, bytes.rjust)}:
        at = data.rfind(unit, start)
        while at > 0 and at % width:  # halves of two characters
            at = data.rfind(unit, start, at + width - 1)
        if at >= 0:
            last = max(last, at + width)
    return last


class Fingerprint:
    """The size and checksum of what was read, compared with those of an earlier reading.

    Attributes:
        matches: whether the input begins with what was read earlier; None until that much is read.

    >>> first = Fingerprint()
    >>> first.add(b"one")
    >>> again = Fingerprint(first.size, first.crc)
    >>> again.add(b"one two")
    >>> again.matches
    True
    """

    def __init__(self, earlier_size: int = 0, earlier_crc: int = 0) -> None:
        self.size = 0
        self.crc = 0
        self.matches: bool | None = None if earlier_size else True
        self._earlier_size = earlier_size
        self._earlier_crc = earlier_crc

    def add(self, data: bytes) -> None:
        """Takes the next bytes."""
        missing = self._earlier_size - self.size
        if 0 < missing <= len(data):
            self.matches = crc32(data[:missing], self.crc) == self._earlier_crc
        self.size += len(data)
        self.crc = crc32(data, self.crc)


def loaded_encoding(chunks: Iterable[bytes], size: int, crc: int) -> str | None:
    """Returns Windows-1252 if an earlier reading has decoded the input so, and None if the encoding is to be detected.

    A checkpoint names no encoding, but its `size` and `crc` are those of the decoded text. They matter for the few
    Western lines that are valid UTF-8 too, such as `Fuß…`: an earlier release, or a run with `--encoding`, may have
    loaded such a line as Windows-1252. A loaded part that is all ASCII says nothing about the encoding.
    """
    if not size:
        return None
    fingerprint, is_ascii = Fingerprint(size, crc), True
    with suppress(BadInput):
        # A last line that was loaded without a line end counts with one.
        for text in chain(read_text(chunks, WESTERN, lambda _note: None), ["\n"]):
            data = text.encode()[: size - fingerprint.size]
            is_ascii = is_ascii and data.isascii()
            fingerprint.add(data)
            if fingerprint.matches is not None:
                break
    return WESTERN if fingerprint.matches and not is_ascii else None
