"""The input of `produce` as text: decodes it, finds its JSON documents, and warns where raw bytes surprise. Pure."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator

from zbroker._util.encodings import ODD_SPACES, detect_encoding
from zbroker.cli.record_format import InputRecord, find_surprise, json_brackets, parse_json, split_json_list

FIRST_LINE_MAX = 4096
"""Bytes of the first line that are looked at for surprises."""

_LONE_CR = re.compile(rb"\r[^\n]")
_OPENS_DOCUMENT = re.compile(rb"\s*(\{|\[\s*(\{|\]|$))")
_ODD_INDENT = re.compile(rf"(?:[ \t\ufeff]|{ODD_SPACES.pattern})*")


class TextDecoder:
    """Turns the chunks of a text into UTF-8 with LF, from UTF-8, UTF-16 or UTF-32 with LF, CR LF or CR."""

    def __init__(self) -> None:
        self._start = b""
        self._encoding = ""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._after_cr = False

    def feed(self, chunk: bytes) -> bytes:
        """The text that is complete with this chunk. An empty chunk is the end.

        Raises:
            ValueError: the input begins as UTF-16 or UTF-32, and does not go on so.
        """
        is_end = not chunk
        if not self._encoding:
            chunk = self._start = self._start + chunk
            if len(chunk) < 4 and not is_end and not chunk.endswith(b"\n"):
                return b""
            self._encoding = detect_encoding(chunk)
            self._decoder = None if self._encoding == "UTF-8" else codecs.getincrementaldecoder(self._encoding)()
        if self._decoder is not None:
            try:
                chunk = self._decoder.decode(chunk, is_end).encode()
            except UnicodeError:
                raise ValueError(f"the input begins as {self._encoding}, but is not; save it as UTF-8") from None
        if chunk:
            after_cr, self._after_cr = self._after_cr, chunk.endswith(b"\r")
            chunk = chunk.removeprefix(b"\n") if after_cr else chunk
        return chunk.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in chunk else chunk


class SurpriseFinder:
    """Looks at input that is sent as it is for what its user has hardly meant. Each thing is said once."""

    def __init__(self) -> None:
        self._start: bytes | None = b""
        self._watches_cr = False

    def feed(self, chunk: bytes) -> str | None:
        """A warning, if this chunk gives a reason. An empty chunk is the end."""
        warning = None
        if self._start is not None:
            self._start += chunk[:FIRST_LINE_MAX]
            first, newline, _ = self._start.partition(b"\n")
            if chunk and not newline and len(first) < FIRST_LINE_MAX and not _LONE_CR.search(first):
                return None
            self._start, warning = None, find_surprise(first)
            self._watches_cr = not first.endswith(b"\r") and detect_encoding(first) == "UTF-8"
        if self._watches_cr and b"\r" in chunk and b"\r\n" in chunk:
            self._watches_cr = False
            return "; ".join(filter(None, (warning, find_surprise(b"\r"))))
        return warning


class JsonReader:
    """Finds records in lines of JSON: an object on each line, indented objects, or lists of objects.

    Args:
        limit: the most bytes of a document of several lines.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._lines: list[bytes] = []
        """The document that has begun. Past the limit, further lines are only counted."""
        self._first = self._last = self._depth = self._size = 0

    def feed(self, number: int, line: bytes) -> Iterator[tuple[int, InputRecord | str]]:
        """The records that end in this line, or what is wrong with them, each with its first line's number."""
        if not line.lstrip()[:1].isascii():
            indent = _ODD_INDENT.match(line.decode(errors="replace"))
            assert indent is not None
            line = b" " * len(indent[0].replace("\ufeff", "")) + line[len(indent[0].encode()) :]
        if not line.strip():
            return
        if self._lines and line.startswith(b"{") and not self._expects_object():
            yield from self.finish()  # what came before was cut off, and must not take this object with it
        if not self._lines:
            if len(line) > self._limit:  # it was cut there, so parsing it would only take time
                yield number, self._too_large()
                return
            found = _parse(line)
            if isinstance(found, InputRecord) or not _OPENS_DOCUMENT.match(line):
                yield number, found
                return
            self._first, self._depth, self._size = number, 0, 0
        if self._size <= self._limit:
            self._lines.append(line)
        self._last = number
        self._size += len(line) + 1
        brackets = json_brackets(line)
        self._depth += 2 * (brackets.count(b"{") + brackets.count(b"[")) - len(brackets)
        if self._depth <= 0:
            yield from self.finish()

    def _expects_object(self) -> bool:
        """Whether the document is a list that can go on with an object."""
        is_list = self._lines[0].lstrip().startswith(b"[")
        return is_list and (self._size > self._limit or self._lines[-1].rstrip().endswith((b",", b"[")))

    def _too_large(self) -> str:
        return f"it is too large: more than {self._limit:,} bytes of JSON; give a long list as one object per line"

    def finish(self) -> Iterator[tuple[int, InputRecord | str]]:
        """Ends the document that has begun, complete or not."""
        if self._depth > 0 and len(self._lines) == 2 and b"{" in self._lines[0] and self._lines[1].startswith(b"{"):
            # A list in one line was cut off behind a comma, and the next line only looked like its next element.
            line, number, self._last = self._lines.pop(), self._last, self._first
            yield from self.finish()
            yield number, _parse(line)
            return
        document, self._lines = b"\n".join(self._lines), []
        if document:
            lines = f" (lines {self._first} to {self._last})" if self._last > self._first else ""
            for found in self._records(document):
                yield self._first, found + lines if isinstance(found, str) else found

    def _records(self, document: bytes) -> Iterator[InputRecord | str]:
        if self._size > self._limit:
            yield self._too_large()
        elif document.lstrip().startswith(b"{"):
            yield _parse(document)
        else:
            try:
                elements = split_json_list(document)
            except ValueError as problem:
                yield str(problem)
                return
            for number, element in enumerate(elements, 1):
                found = _parse(element)
                yield f"element {number} of the list: {found}" if isinstance(found, str) else found


def _parse(document: bytes) -> InputRecord | str:
    try:
        return parse_json(document)
    except ValueError as problem:
        return str(problem)
