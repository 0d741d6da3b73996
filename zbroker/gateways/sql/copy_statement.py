"""Reads `copy … to stdout` into its query and the format of its rows. Pure."""

from __future__ import annotations

import itertools
import re
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.gateways.sql.sql_text import name_in, string_in, tokens

_WORD = re.compile(r"\s+|[\w$]+|.", re.DOTALL)
_TEXTS = ("delimiter", "null", "quote", "escape", "encoding")
_OPTIONS = {
    "binary": {"encoding"},
    "text": {"encoding", "header", "delimiter", "null"},
    "csv": {"encoding", "header", "delimiter", "null", "quote", "escape", "force_quote"},
}
_BOOLEANS = {"": True, "true": True, "on": True, "1": True, "false": False, "off": False, "0": False}
_USAGE = "write `copy (select …) to stdout with (format csv, header)`"


class CopyFormat(NamedTuple):
    """How the rows are written.

    Attributes:
        kind: `text`, `csv` or `binary`.
        quotes_all, quoted: the columns whose values always get quotes.
    """

    kind: str
    has_header: bool = False
    delimiter: str = "\t"
    null: str = r"\N"
    quote: str = '"'
    escape: str = '"'
    quotes_all: bool = False
    quoted: tuple[str, ...] = ()


def parse_copy(sql: str) -> tuple[str, CopyFormat]:
    """Returns the query and the format of a statement that begins with `copy`. Raises `SqlError`.

    >>> parse_copy("copy ovens (_key) to stdout binary")[0]
    'select _key from ovens'
    """
    words = _Words(sql)
    words.take("copy")
    if words.take("("):
        query = words.until(")")
    else:
        table = words.until("(", "to", "from", is_taken=False)
        query = f"select {words.until(')') if words.take('(') else '*'} from {table}"
    if words.take("from"):
        raise SqlError(State.READ_ONLY, "the port only reads; load a file with `zbroker produce`")
    if not words.take("to"):
        raise words.mistake()
    if not words.take("stdout"):
        raise SqlError(
            State.FORBIDDEN, r"the port writes no file and runs no program; use `to stdout`, or psql's \copy"
        )
    words.take("with")
    options: dict[str, list[str]] = {}
    for name, values in _listed_options(words) if words.take("(") else _older_options(words):
        if name in options:
            raise SqlError(State.INVALID_QUERY, f"the option {name} of `copy` is given twice")
        options[name] = values
    if words.next:
        raise words.mistake()
    return query, _format_of(options)


class _Words:
    """The words, constants and signs that are left of a statement."""

    def __init__(self, sql: str) -> None:
        self._pieces: deque[str] = deque()
        for kind, group in itertools.groupby((token for token in tokens(sql) if token.text), lambda token: token.kind):
            text = "".join(token.text for token in group)  # a doubled quote divides a name
            self._pieces += _WORD.findall(text) if kind == "code" else [text]

    @property
    def next(self) -> str:
        """The next word; empty at the end."""
        while self._pieces and self._pieces[0].isspace():
            self._pieces.popleft()
        return self._pieces[0] if self._pieces else ""

    def take(self, word: str) -> bool:
        """Skips a word if it is next, and returns whether it was."""
        return self.next.lower() == word and bool(self._pieces.popleft())

    def value(self) -> str:
        """Returns what the next string or name stands for."""
        if self.next in ("", "(", ")", ","):
            raise self.mistake()
        word = self._pieces.popleft()
        return string_in(word) if word[-1] in "'$" else name_in(word)

    def names(self) -> list[str]:
        """Returns a list with commas; an empty list for `*`."""
        found = [] if self.take("*") else [self.value()]
        while found and self.take(","):
            found.append(self.value())
        return found

    def until(self, *ends: str, is_taken: bool = True) -> str:
        """Returns the text before the first of some words that is not in brackets."""
        found, depth = [], 0
        while self._pieces and (depth or self._pieces[0].lower() not in ends):
            found.append(self._pieces.popleft())
            depth += (found[-1] == "(") - (found[-1] == ")")
        if not self._pieces or not "".join(found).strip():
            raise self.mistake()
        if is_taken:
            self._pieces.popleft()
        return "".join(found).strip()

    def mistake(self) -> SqlError:
        """Returns the error that the next word does not belong here."""
        found = repr(self.next[:40]) if self.next else "its end"
        return SqlError(State.INVALID_QUERY, f"`copy` has a syntax error at {found}; {_USAGE}")


def _listed_options(words: _Words) -> Iterator[tuple[str, list[str]]]:
    while True:
        name = words.value()
        if words.take("("):
            yield name, words.names()
            if not words.take(")"):
                raise words.mistake()
        elif name == "force_quote" and words.take("*"):
            yield name, []
        else:
            yield name, [""] if name == "header" and words.next in (",", ")") else [words.value()]
        if words.take(")"):
            return
        if not words.take(","):
            raise words.mistake()


def _older_options(words: _Words) -> Iterator[tuple[str, list[str]]]:
    """Yields the options without brackets, as in `csv header`."""
    while words.next:
        name = words.value()
        if name in ("binary", "csv"):
            yield "format", [name]
        elif name == "force" and words.take("quote"):
            yield "force_quote", words.names()
        elif name in _TEXTS:
            words.take("as")
            yield name, [words.value()]
        else:
            yield name, [""]


def _format_of(options: dict[str, list[str]]) -> CopyFormat:
    given = {name: ", ".join(values) for name, values in options.items()}
    kind = given.pop("format", "text")
    if kind not in _OPTIONS:
        raise SqlError(State.INVALID_VALUE, f"found the format {kind!r}, expected text, csv or binary")
    has_header = _BOOLEANS.get(given.get("header", "off").lower())
    if has_header is None:
        raise SqlError(State.INVALID_VALUE, f"found the header {given['header']!r}, expected true or false")
    if not has_header:
        given.pop("header", None)
    if unknown := sorted(given.keys() - _OPTIONS[kind]):
        known = ", ".join(sorted(_OPTIONS[kind]))
        raise SqlError(State.NOT_SUPPORTED, f"the format {kind} has no option {unknown[0]!r}; it has {known}")
    if not re.fullmatch(r"utf-?8|unicode", given.get("encoding", "utf8"), re.IGNORECASE):
        raise SqlError(State.NOT_SUPPORTED, "the encoding is always UTF8 at this port")
    quote = given.get("quote", '"')
    found = CopyFormat(
        kind,
        has_header,
        given.get("delimiter", "," if kind == "csv" else "\t"),
        given.get("null", "" if kind == "csv" else r"\N"),
        quote,
        given.get("escape", quote),
        options.get("force_quote") == [],
        tuple(options.get("force_quote", ())),
    )
    _check_signs(found)
    return found


def _check_signs(form: CopyFormat) -> None:
    """Raises `SqlError` if a reader could not tell the values apart."""
    for name, sign in (("delimiter", form.delimiter), ("quote", form.quote), ("escape", form.escape)):
        if len(sign.encode()) != 1 or sign in "\0\r\n":
            raise SqlError(State.INVALID_VALUE, f"found the {name} {sign!r}, expected one ASCII character in a line")
    is_csv = form.kind == "csv"
    if form.delimiter == form.quote if is_csv else re.fullmatch(r"[\\.a-z0-9]", form.delimiter):
        raise SqlError(State.INVALID_VALUE, f"{form.delimiter!r} has another meaning, and cannot be the delimiter")
    if signs := set(form.null) & set(f"\0\r\n{form.delimiter}{form.quote * is_csv}"):
        raise SqlError(State.INVALID_VALUE, f"the text for null cannot contain {min(signs)!r}")
