"""Cuts a stream of JSON into objects, for `produce --json` and `--jsonl`. Pure.

The objects may stand one on each line, be indented over several lines, or be the elements of a list. The input may be
an endless pipe or larger than the memory, so it arrives in chunks, and each object is returned once it is complete. A
bad object does not end the stream: it becomes a *piece* with a problem, and the splitter looks for the next object.

Lines that are each one object take a fast path. An unfinished object is not parsed again from its start for each chunk.
Its *outline* stands in for the text so far: a short text that leaves the parser in the same state.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from zbroker.base.encodings import ODD_SPACES
from zbroker.formats.json_outline import outline_of
from zbroker.formats.rows import shown
from zbroker.formats.values import standard_json

_BETWEEN = re.compile(rf"(?:[\s,\x1e\ufeff]|{ODD_SPACES.pattern})*+")
_ODD_INDENT = re.compile(rf"(?<=\n)(?:[ \t\ufeff]|{ODD_SPACES.pattern})++")
_INDENT = re.compile(r"[ \t]*")
_END_OF_ELEMENT = re.compile(r"\s*[,\]]")
_NEXT_OBJECT = re.compile(r"[ \t,]*\{")
_BETWEEN_OBJECTS = re.compile(r"\}[ \t,]*\{")
_UP_TO_BRACE = re.compile(r'(?:[^"{}\n]++|"(?:[^"\\\n]++|\\.)*+")*+([{}])')
_NOT_JSON = (
    (re.compile(r"//|/\*|#"), "JSON has no comments"),
    (re.compile("['\u201c\u201d\u201e]"), 'JSON has plain double quotes: "'),
    (re.compile(r"[}\]]"), "is there a comma too many?"),
    (re.compile("True|False|None"), "JSON has true, false and null"),
)


def _refuse_constant(name: str) -> None:
    raise ValueError(f"found {name}, which JSON does not have; write null")


_check_json = msgspec.json.Decoder(msgspec.Raw).decode
_skip_anything = json.JSONDecoder(parse_int=len, parse_float=len).raw_decode


@dataclass
class Pieces:
    """Objects and bad places, in the order of the input.

    Attributes:
        lines: where each piece begins.
        objects: each piece as JSON. A bad piece is empty.
        problems: what is wrong with the bad pieces, by index.
        elements: the number that a piece has in its list, by index.
    """

    lines: list[int] = field(default_factory=list)
    objects: list[bytes] = field(default_factory=list)
    problems: dict[int, str] = field(default_factory=dict)
    elements: dict[int, int] = field(default_factory=dict)


class _Pending:
    """The text behind the last piece. Adding a chunk takes time in proportion to that chunk."""

    def __init__(self, text: str = "") -> None:
        self.size = len(text)
        self._chunks = [text]
        self._outline = [text]
        """The outline of the first chunks, and then the other chunks."""

    def add(self, chunk: str) -> None:
        self.size += len(chunk)
        self._chunks.append(chunk)
        self._outline.append(chunk)

    def text(self) -> str:
        return "".join(self._chunks)

    def is_open_object(self, skip_object: Callable[[str], object]) -> bool:
        """Returns whether the text is an object that cannot be judged before more text has come."""
        text = "".join(self._outline)
        if not text.startswith("{"):
            return False
        try:
            skip_object(_with_plain_indents(text))
        except json.JSONDecodeError as error:
            if _is_in_last_line(error):
                self._outline = [outline_of(error)]
                return True
        except (ValueError, RecursionError):
            pass
        return False


class Splitter:
    """Cuts text into objects.

    After a bad object, it goes on at that object's end. If the end is unclear, it goes on at the next line that begins
    an object as far to the left.

    Bytes that were decoded with `surrogateescape` come out as they went in.

    Args:
        limit: the most characters that are kept while an object has no end.
        compact: whether objects must come without their spaces, which takes longer.
        on_constant: gets each `NaN` and `Infinity`, which becomes null unless this function raises `ValueError`.
    """

    def __init__(self, limit: int, *, compact: bool, on_constant: Callable[[str], None] = _refuse_constant) -> None:
        self._skip_object = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=on_constant).raw_decode
        self._limit = limit
        self._compact = compact
        self._pending = _Pending()
        self._line = 1
        self._list_line = 0
        """Where the list that is open began."""
        self._elements = 0
        """Of that list, so far."""
        self._resume: re.Pattern[str] | None = None

    @property
    def unfinished_line(self) -> int:
        """The line of an object that has begun and not ended, or 0."""
        return self._line if self._pending.text().strip() and not self._resume else 0

    def feed(self, more: str | None) -> Pieces:
        """Returns the pieces that are complete. None is the end of the input."""
        self._pending.add(more or "")
        if more is not None and self._needs_more(more):
            return Pieces()
        text = self._pending.text()
        whole, _, rest = text.rpartition("\n")
        if self._list_line or self._resume or not (pieces := self._one_on_each_line(whole)):
            return self._any_form(_with_plain_indents(text), Pieces(), is_end=more is None)
        if "}" in rest:  # a pipe may pause before the line's end
            return self._any_form(rest, pieces, is_end=more is None)
        self._pending = _Pending(rest)
        return pieces

    def _needs_more(self, chunk: str) -> bool:
        """Returns whether no piece ends in the chunk that was just added."""
        if self._pending.size > self._limit:
            return False
        if chunk and "}" not in chunk and "\n" not in chunk:
            return True
        return not self._resume and self._pending.is_open_object(self._skip_object)

    def _one_on_each_line(self, whole: str) -> Pieces | None:
        if not whole.startswith("{"):
            return None
        objects = _encode(whole).split(b"\n")
        try:
            if self._compact:
                objects = [msgspec.json.format(line, indent=-1) for line in objects]
            else:
                for line in objects:
                    _check_json(line)
        except (msgspec.DecodeError, RecursionError):
            return None
        if {data[:1] for data in objects} != {b"{"}:
            return None
        first = self._line
        self._line += len(objects)
        return Pieces(list(range(first, self._line)), objects)

    def _any_form(self, text: str, pieces: Pieces, *, is_end: bool) -> Pieces:
        at = counted = 0
        while True:
            if self._resume:
                found = self._resume.search(text, at)
                if not found:
                    last = text.rfind("\n", at)
                    at = last if last >= 0 and text[last:].isspace() else len(text)  # an object may follow an indent
                    break
                at = found.start()
                self._resume = None
            at = _BETWEEN.match(text, at).end()  # type: ignore[union-attr]
            self._line += text.count("\n", counted, at)
            counted = at
            if at == len(text):
                break
            if text[at] == ("]" if self._list_line else "["):
                self._list_line = 0 if self._list_line else self._line
                self._elements = 0
                at += 1
                continue
            try:
                end = self._end_of_object(text, at, is_end=is_end)
                if end is None:
                    break
                self._add(pieces, _compact(text[at:end]))
                at = end
            except ValueError as problem:
                end = self._end_of_bad_piece(text, at)
                if end is None and not is_end and text.find("\n", at) < 0 and len(text) - at <= self._limit:
                    break  # the end may be in the next chunk
                at = self._reject(pieces, str(problem), text, at, end)
        self._line += text.count("\n", counted, at)
        self._pending = _Pending(text[at:])
        if is_end and self._list_line and not self._resume:
            pieces.problems[len(pieces.lines)] = f"the list of line {self._list_line} has no end; is the input cut off?"
            self._list_line = 0
            self._add(pieces, b"")
        return pieces

    def _add(self, pieces: Pieces, data: bytes) -> None:
        if self._list_line:
            self._elements += 1
            pieces.elements[len(pieces.lines)] = self._elements
        pieces.lines.append(self._line)
        pieces.objects.append(data)

    def _end_of_bad_piece(self, text: str, at: int) -> int | None:
        """Returns where a bad piece ends, if that is clear and the list or the line goes on after it."""
        if self._list_line:
            end = _end_of_value(text, at) or _end_of_braces(text, at)
            return end if end and _END_OF_ELEMENT.match(text, end) else None
        end = _end_of_braces(text, at)
        return end if end and _NEXT_OBJECT.match(text, end) else None

    def _reject(self, pieces: Pieces, problem: str, text: str, at: int, end: int | None) -> int:
        """Adds a bad piece, and returns where to go on."""
        if end is None and _BETWEEN_OBJECTS.search(text[at : _end_of_line(text, at)]):
            problem += " (its end is unclear, so the rest of the line counts as part of it)"
        pieces.problems[len(pieces.lines)] = problem
        self._add(pieces, b"")
        if end is None:
            self._skip_line(text, at)
        return end or at

    def _skip_line(self, text: str, at: int) -> None:
        """Starts to look for a later line that begins an object."""
        if self._list_line == self._line:
            self._list_line = 0  # its other elements are lost with the line
        indent = len(_INDENT.match(text, text.rfind("\n", 0, at) + 1)[0])  # type: ignore[index]
        if self._list_line:
            indent = max(indent, 4)
        start = r"\{" if self._list_line or text[at] == "{" else r"\S"  # each line of other text is counted
        self._resume = re.compile(rf"\n[ \t]{{0,{indent}}}{start}|\n[][]")

    def _end_of_object(self, text: str, at: int, *, is_end: bool) -> int | None:
        """Returns where an object ends, or None if more text is needed."""
        if text[at] != "{":
            found = text[at : at + 50].partition("\n")[0]
            raise ValueError(f"found {shown(found)}, expected an object in braces")
        try:
            return self._skip_object(text, at)[1]
        except RecursionError:
            raise ValueError("the object is nested too deeply") from None
        except json.JSONDecodeError as error:
            if _is_in_last_line(error) and not is_end:
                if len(text) - at <= self._limit:
                    return None
                if not _end_of_braces(text, at):
                    raise ValueError("the object is too large for a record (max_batch), or has no end") from None
            raise ValueError(self._describe(error, text, at)) from None

    def _describe(self, error: json.JSONDecodeError, text: str, at: int) -> str:
        near = text[error.pos : error.pos + 20].partition("\n")[0]
        if not near or near.startswith("{"):
            return "the object is not JSON: it has no end; is it cut off?"
        line = self._line + text.count("\n", at, error.pos)
        where = f" in line {line}" if line > self._line else ""
        advice = next((advice for form, advice in _NOT_JSON if form.match(near)), "is a quote or a comma missing?")
        return f"the object is not JSON at {near!r}{where}; {advice}"


def _is_in_last_line(error: json.JSONDecodeError) -> bool:
    """Returns whether the parser has stopped in a line without an end, which may only be incomplete."""
    return error.doc.find("\n", error.pos) < 0


def _with_plain_indents(text: str) -> str:
    if not text.isascii() and "\n" in text and ("\ufeff" in text or ODD_SPACES.search(text)):
        return _ODD_INDENT.sub(lambda found: " " * len(found[0].replace("\ufeff", "")), text)
    return text


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _compact(text: str) -> bytes:
    """Returns an object that Python's parser has accepted, as standard JSON without spaces."""
    try:
        return msgspec.json.format(standard_json(text, "surrogateescape"), indent=-1)
    except RecursionError:
        raise ValueError("the object is nested too deeply") from None
    except msgspec.DecodeError:  # the two parsers differ only in surrogates
        raise ValueError(
            "the object has half of a character: an escape from \\ud800 to \\udfff without its partner"
        ) from None


def _end_of_line(text: str, at: int) -> int:
    end = text.find("\n", at)
    return len(text) if end < 0 else end


def _end_of_value(text: str, at: int) -> int | None:
    try:
        return _skip_anything(text, at)[1]
    except (ValueError, RecursionError):
        return None


def _end_of_braces(text: str, at: int) -> int | None:
    """Returns the end of an object that is not JSON, if its braces and quotes pair up within its line."""
    if text[at] != "{":
        return None
    depth = 0
    while found := _UP_TO_BRACE.match(text, at):
        at = found.end()
        depth += 1 if found[1] == "{" else -1
        if not depth:
            return at
    return None
