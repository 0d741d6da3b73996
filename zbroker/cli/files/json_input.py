"""JSON objects as records: one on each line, indented, or in a list of any length. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter

import msgspec

from zbroker._util.encodings import ODD_SPACES
from zbroker.cli.files.rows import ReadOptions, Rows, find_field, shown
from zbroker.cli.files.times import TimeReader

_BETWEEN = re.compile(rf"(?:[\s,\x1e]|{ODD_SPACES.pattern})*+")
_ODD_INDENT = re.compile(rf"^(?:[ \t]|{ODD_SPACES.pattern})++", re.MULTILINE)
_INDENT = re.compile(r"[ \t]*")
_SURROGATE = re.compile(r"\\ud[89a-f]", re.IGNORECASE)
_NOT_JSON = (
    (re.compile(r"//|/\*|#"), "JSON has no comments"),
    (re.compile("['\u201c\u201d\u201e]"), 'JSON has plain double quotes: "'),
    (re.compile(r"[}\]]"), "is there a comma too many?"),
    (re.compile("True|False|None"), "JSON has true, false and null"),
)

_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_text_of = msgspec.json.Decoder(str).decode


def _refuse_constant(name: str) -> None:
    raise ValueError(f"found {name}, which JSON does not have; write null")


_skip_object = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_refuse_constant).raw_decode


class Splitter:
    """Cuts text into objects. After a bad one, it goes on at the next line that begins an object as far to the left."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._pending = ""
        self._line = 1
        self._list_line = 0
        """Where the list that is open began."""
        self._resume: re.Pattern[str] | None = None

    def feed(self, more: str | None) -> Rows:
        """The objects that are complete, as compact JSON. None is the end."""
        text = self._pending + (more or "")
        if more and "}" not in more and "\n" not in more and len(text) <= self._limit:
            self._pending = text  # parsing a large object again and again would take quadratic time
            return Rows()
        if not text.isascii() and ODD_SPACES.search(text):
            text = text[:1] + _ODD_INDENT.sub(lambda found: " " * len(found[0]), text)[1:] if "\n" in text else text
        rows = None if self._list_line or self._resume else self._one_on_each_line(text)
        return rows or self._any_form(text, is_end=more is None)

    def _one_on_each_line(self, text: str) -> Rows | None:
        whole, _, rest = text.rpartition("\n")
        if not whole.startswith("{") or whole.count("\n") != whole.count("\n{"):
            return None
        try:
            values = [msgspec.json.format(line, indent=-1) for line in whole.encode().split(b"\n")]
        except (msgspec.DecodeError, RecursionError):
            return None
        first, self._line, self._pending = self._line, self._line + len(values), rest
        return Rows(range(first, self._line), values)

    def _any_form(self, text: str, *, is_end: bool) -> Rows:
        lines: list[int] = []
        values: list[bytes] = []
        problems: dict[int, str] = {}
        at = counted = 0
        while True:
            if self._resume:
                found = self._resume.search(text, at)
                if not found:
                    at = max(at, text.rfind("\n", -200))
                    break
                at, self._resume = found.start(), None
            at = _BETWEEN.match(text, at).end()  # type: ignore[union-attr]
            self._line, counted = self._line + text.count("\n", counted, at), at
            if at == len(text):
                break
            if text[at] == ("]" if self._list_line else "["):
                self._list_line, at = 0 if self._list_line else self._line, at + 1
                continue
            try:
                end = self._end_of_object(text, at, is_end=is_end)
                if end is None:
                    break
                values.append(msgspec.json.format(text[at:end].encode(), indent=-1))
                lines.append(self._line)
                at = end
            except (ValueError, msgspec.DecodeError) as problem:
                # Python's parser has taken the object by now, and differs from msgspec in surrogates.
                is_half = isinstance(problem, msgspec.DecodeError) and _SURROGATE.search(text, at, end or at)
                half = "the object has half of a character: an escape from \\ud800 to \\udfff without its partner"
                problems[self._line] = half if is_half else str(problem)
                self._skip_from(text, at)
        self._line, self._pending = self._line + text.count("\n", counted, at), text[at:]
        if is_end and self._list_line and not self._resume:
            problems[self._line + 1] = f"the list of line {self._list_line} has no end; is the input cut off?"
        return Rows(lines, values, problems=problems)

    def _skip_from(self, text: str, at: int) -> None:
        if self._list_line == self._line:
            self._list_line = 0  # its other elements are lost with the line
        indent = len(_INDENT.match(text, text.rfind("\n", 0, at) + 1)[0])  # type: ignore[index]
        self._resume = re.compile(rf"\n[ \t]{{0,{max(indent, 4 * bool(self._list_line))}}}\{{|\n[][]")

    def _end_of_object(self, text: str, at: int, *, is_end: bool) -> int | None:
        """None if more text is needed."""
        if text[at] != "{":
            found = text[at : at + 50].partition("\n")[0]
            raise ValueError(f'found {shown(found)}, expected an object such as {{"sensor": "oven-1"}}')
        try:
            return _skip_object(text, at)[1]
        except RecursionError:
            raise ValueError("the object is nested too deeply") from None
        except json.JSONDecodeError as error:
            if text.find("\n", error.pos) < 0 and not is_end:
                if len(text) - at <= self._limit:
                    return None
                raise ValueError("the object is larger than a record can be (max_batch), or has no end") from None
            raise ValueError(self._describe(error, text, at)) from None

    def _describe(self, error: json.JSONDecodeError, text: str, at: int) -> str:
        near = text[error.pos : error.pos + 20].partition("\n")[0]
        line = self._line + text.count("\n", at, error.pos)
        advice = next((advice for form, advice in _NOT_JSON if form.match(near)), "is a quote or a comma missing?")
        if not near or near.startswith("{"):
            return "the object has no end; is it cut off?"
        return f"the object is not JSON at {near!r}{f' in line {line}' * (line > self._line)}; {advice}"


class JsonLinesReader:
    """Reads one input, once or twice.

    Args:
        limit: the most bytes of a record.
    """

    def __init__(self, options: ReadOptions, limit: int) -> None:
        self._options = options
        self._limit = limit
        self._named = (*options.time_fields, *filter(None, [options.key_field]))
        rename = {f"field{at}": name for at, name in enumerate(dict.fromkeys(self._named))}
        try:
            fields = msgspec.defstruct("Named", [(each, str | int) for each in rename], rename=rename, gc=False)
        except ValueError:  # a name with a quote: no object fits this, so all take the slower way
            fields = type(None)  # type: ignore[assignment]
        self._decode_named = msgspec.json.Decoder(fields).decode_lines
        self._getters = {name: attrgetter(each) for each, name in rename.items()}

    def check(self, texts: Iterable[str]) -> Iterator[dict[int, str]]:
        """Yields the problems of the input."""
        return (rows.problems for rows in self._rows(texts, only_problems=True))

    def read(self, texts: Iterable[str], *, is_checked: bool) -> Iterator[Rows]:  # noqa: ARG002
        """The records."""
        return self._rows(texts, only_problems=False)

    def _rows(self, texts: Iterable[str], *, only_problems: bool) -> Iterator[Rows]:
        splitter, times = Splitter(4 * self._limit), TimeReader(self._options)
        for text in chain(texts, [None]):
            rows = splitter.feed(text)
            if rows.values and self._named:
                rows = self._with_fields(rows, times, only_problems=only_problems)
            if rows.values and max(map(len, rows.values)) > self._limit:
                problem = f"the object is too large: the topic takes at most {self._limit:,} bytes (max_batch)"
                rows.problems |= {
                    n: problem for n, value in zip(rows.lines, rows.values, strict=True) if len(value) > self._limit
                }
            yield rows

    def _with_fields(self, rows: Rows, times: TimeReader, *, only_problems: bool) -> Rows:
        texts: dict[str, Sequence[str | None]]
        try:
            usual = self._decode_named(b"\n".join(rows.values))
            texts = {name: list(map(str, map(get, usual))) for name, get in self._getters.items()}
        except msgspec.DecodeError:
            objects, values = list(map(_fields_of, rows.values)), list(rows.values)
            texts = {name: self._column(name, objects, values, rows) for name in self._named}
            rows.values = values
        if self._options.key_field:
            rows.keys = [text.encode() if text else None for text in texts[self._options.key_field]]
        if self._options.time_fields:
            parts = [[(text or "").strip() for text in texts[name]] for name in self._options.time_fields]
            joined = parts[0] if len(parts) == 1 else list(map(" ".join, zip(*parts, strict=True)))
            if only_problems:
                times.check_all(joined, rows.keys, rows.lines, rows.problems)
            else:
                rows.times = times.read_all(joined, rows.keys, rows.lines, rows.problems)
        return rows

    @staticmethod
    def _column(
        name: str, objects: list[dict[str, msgspec.Raw]], values: list[bytes], rows: Rows
    ) -> Sequence[str | None]:
        """A field of all objects as text. Where it is spelled another way, the object is changed."""
        texts: list[str | None] = []
        for at, fields in enumerate(objects):
            try:
                found = find_field(name, list(fields))
                text = _scalar(name, bytes(fields[found]))
                if found != name:
                    objects[at] = {name if each == found else each: raw for each, raw in fields.items()}
                    values[at] = msgspec.json.encode(objects[at])
            except (ValueError, msgspec.DecodeError) as problem:
                rows.problems.setdefault(rows.lines[at], str(problem))
                text = None
            texts.append(text)
        return texts


def _scalar(name: str, raw: bytes) -> str | None:
    if raw[:1] in b"{[":
        raise ValueError(f"{name!r} has {shown(raw.decode())}, expected text or a number")
    return _text_of(raw) if raw[:1] == b'"' else None if raw == b"null" else raw.decode()
