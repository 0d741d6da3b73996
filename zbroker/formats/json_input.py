"""Reads JSON objects for `zbroker produce --jsonl`, and turns each into a record with that object as its value. Pure.

The objects may stand one on each line, be indented, or be in a list of any length. Options can name the fields that
give a record's key and time. An object that cannot be used becomes a *problem*, a message under its line number, and
the caller decides whether to stop or to skip it. `check` finds the problems without making records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter

import msgspec

from zbroker.formats.fields import MISSING, look_up
from zbroker.formats.json_splitter import Pieces, Splitter
from zbroker.formats.row_keys import whole_keys
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import Note, ReadOptions, Rows, find_field, shown

_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_with_digits = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_text_of = msgspec.json.Decoder(str).decode


class JsonLinesReader:
    """Reads one input, once or several times.

    Args:
        limit: the most bytes of a record.

    Attributes:
        unfinished_line: with `may_grow`, the line of a last object that has no end, or 0.
        times: reads the objects' times.
    """

    def __init__(self, options: ReadOptions, limit: int, note: Note) -> None:
        self._note = note
        self._options = options
        self._limit = limit
        self.unfinished_line = 0
        self.times = TimeReader(options)
        self._named = (*options.time_fields, *options.key_names)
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
        splitter = Splitter(4 * self._limit, compact=True, on_constant=self._note_constant)
        for text in chain(texts, [] if self._options.may_grow else [None]):
            pieces = splitter.feed(text)
            rows = _by_index(pieces)
            if rows.values and self._named:
                rows = self._with_fields(rows, only_problems=only_problems)
            rows.refuse_large("object", self._limit)
            yield from rows.by_line(pieces.lines)
        self.unfinished_line = splitter.unfinished_line

    def _note_constant(self, name: str) -> None:
        if name != "NaN":
            self._note(f"the input has {name}, which becomes null, since JSON has no infinity")

    def _with_fields(self, rows: Rows, *, only_problems: bool) -> Rows:
        texts: dict[str, Sequence[str | None]]
        objects = []
        try:
            usual = self._decode_named(b"\n".join(rows.values))
            texts = {name: list(map(str, map(get, usual))) for name, get in self._getters.items()}
        except msgspec.DecodeError:
            objects, values = list(map(_fields_of, rows.values)), list(rows.values)
            texts = {name: self._column(name, objects, values, rows) for name in self._named}
            rows.values = values
        columns = []
        for name in self._options.key_names:
            column: Sequence[bytes | None] = [text.encode() if text else None for text in texts[name]]
            if objects and not only_problems:  # the usual way takes no floats
                column = whole_keys(column, [_field(each, name) for each in objects], self._options.keeps_spelling)
            columns.append(column)
        rows.keys = self._options.keys_of(columns, rows.lines, rows.problems)
        if self._options.time_fields:
            parts = [[(text or "").strip() for text in texts[name]] for name in self._options.time_fields]
            joined = parts[0] if len(parts) == 1 else list(map(" ".join, zip(*parts, strict=True)))
            if only_problems:
                self.times.check_all(joined, rows.keys, rows.lines, rows.problems)
            else:
                rows.times = self.times.read_all(joined, rows.keys, rows.lines, rows.problems)
        return rows

    @staticmethod
    def _column(
        name: str, objects: list[dict[str, msgspec.Raw]], values: list[bytes], rows: Rows
    ) -> Sequence[str | None]:
        """A field of all objects as text. Where it is spelled another way, the object is changed."""
        texts: list[str | None] = []
        for at, fields in enumerate(objects):
            try:
                raw = _field(fields, name)
                found = name if raw else find_field(name, list(fields))
                text = _scalar(name, raw or bytes(fields[found]))
                if found != name:
                    objects[at] = {name if each == found else each: raw for each, raw in fields.items()}
                    values[at] = msgspec.json.encode(objects[at])
            except (ValueError, msgspec.DecodeError) as problem:
                rows.problems.setdefault(rows.lines[at], str(problem))
                text = None
            texts.append(text)
        return texts


def _by_index(pieces: Pieces) -> Rows:
    """Returns rows that have the pieces' indexes in place of lines, because a line can have several objects."""
    indexes = range(len(pieces.lines))
    if not pieces.problems:
        return Rows(indexes, pieces.objects)
    good = [at for at in indexes if at not in pieces.problems]
    return Rows(good, [pieces.objects[at] for at in good], problems=dict(pieces.problems))


def _field(fields: dict[str, msgspec.Raw], name: str) -> bytes:
    """Returns the JSON of a field, also of one such as `device.id` inside another; nothing if it is missing."""
    if name in fields or "." not in name:
        return bytes(fields.get(name, b""))
    try:
        outer = {each: _decode_with_digits(raw) for each, raw in fields.items() if name.startswith(each + ".")}
    except (msgspec.DecodeError, RecursionError):
        return b""
    found = look_up(outer, name)
    return b"" if found is MISSING else msgspec.json.encode(found)


def _scalar(name: str, raw: bytes) -> str | None:
    if raw[:1] in b"{[":
        raise ValueError(f"{name!r} has {shown(raw.decode())}, expected text or a number")
    return _text_of(raw) if raw[:1] == b'"' else None if raw == b"null" else raw.decode()
