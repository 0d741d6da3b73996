"""Reads the input of `produce --json`, and warns if input that is sent as raw bytes looks like saved text. Pure."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from itertools import chain

from zbroker.formats.file_text import TextDecoder
from zbroker.formats.json_splitter import Pieces, Splitter
from zbroker.formats.record_format import VALUES_HINT, InputRecord, find_surprise, parse_json
from zbroker.protocol.messages import TopicSchema

FIRST_LINE_MAX = 4096
"""Bytes of the first line that are looked at for surprises."""

_LONE_CR = re.compile(rb"\r[^\n]")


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
            self._watches_cr = not first.endswith(b"\r")
        if self._watches_cr and b"\r" in chunk and b"\r\n" in chunk:
            self._watches_cr = False
            return "; ".join(filter(None, (warning, find_surprise(b"\r"))))
        return warning


class JsonReader:
    """Finds the records of `--json` in the chunks of a text.

    Args:
        limit: the most bytes of a record's JSON.
        schema: that of the topic which gets the records.
        values_hint: as for `parse_json`.
    """

    def __init__(self, limit: int, schema: TopicSchema | None = None, values_hint: str = VALUES_HINT) -> None:
        self._schema = schema
        self._values_hint = values_hint
        self._limit = limit
        self._unified = TextDecoder()
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")  # a bad byte spoils only its record
        self._splitter = Splitter(limit, compact=False)

    @property
    def unfinished_line(self) -> int:
        """The line of an object that has begun and not ended, or 0."""
        return self._splitter.unfinished_line

    def feed(self, chunk: bytes) -> Iterator[tuple[int, InputRecord | str]]:
        """Returns the records that end in this chunk, or what is wrong with them, each with its first line's number.

        An empty chunk is the end. Raises at once, as `TextDecoder.feed` does.
        """
        text = self._decoder.decode(self._unified.feed(chunk), final=not chunk)
        records = self._records(self._splitter.feed(text))
        return records if chunk else chain(records, self._records(self._splitter.feed(None)))

    def _records(self, pieces: Pieces) -> Iterator[tuple[int, InputRecord | str]]:
        for at, (line, data) in enumerate(zip(pieces.lines, pieces.objects, strict=True)):
            if not data:
                problem = pieces.problems[at]
            elif len(data) > self._limit:
                problem = f"it is too large: more than {self._limit:,} bytes of JSON"
            else:
                try:
                    record = parse_json(data, self._schema, self._values_hint)
                except ValueError as error:
                    problem = str(error)
                else:
                    yield line, record
                    continue
            yield line, f"element {pieces.elements[at]} of the list: {problem}" if at in pieces.elements else problem
