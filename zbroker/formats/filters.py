"""Parses a filter such as `celsius > 90 and sensor = "oven-1"` into a function that tests a record. Pure.

Users of `zbroker web` and of the console give such filters to select records. The grammar is:

    filter     = all { "or" all }
    all        = one { "and" one }
    one        = "not" one | "(" filter ")" | field test
    test       = ("=" | "!=" | "<" | "<=" | ">" | ">=" | "contains") literal | "in" "(" literal { "," literal } ")"
               | "exists"

There are no patterns and no arithmetic, so a comparison costs at most one pass over a field. That matters
because the server runs its clients' filters. Every test of a missing field is false, even `!=`.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable
from datetime import UTC
from functools import lru_cache
from typing import Any, NamedTuple, NoReturn

from zbroker.errors import InvalidRequest
from zbroker.formats.fields import MISSING, NAME_MAX, as_number, as_time, look_up, parse_time

LENGTH_MAX, LITERALS_MAX, DEPTH_MAX = 2000, 50, 16
KEY = "@key"
"""The name of the record's key."""

Test = Callable[[dict[Any, Any], bytes | None], bool]
"""Takes a record's fields and its key."""

_TOKEN = re.compile(
    r"""(?P<text>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[“„][^“”]*[“”]|\u2018[^\u2019]*\u2019)|(?P<name>`(?:[^`\\]|\\.)*`)"""
    r"""|(?P<sign>[<>=!]=|<>|&&|\|\||[<>=(),])|(?P<word>[^\s<>=!(),"'`“„\u2018&|]+)|(?P<other>\S)""",
    re.DOTALL,
)
_SYNONYMS = {"==": "=", "<>": "!=", "&&": "and", "||": "or"}
_ORDERS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_CONSTANTS = {"true": True, "false": False, "null": None}


class Filter(NamedTuple):
    """A parsed filter, and the fields that it looks at."""

    test: Test
    names: tuple[str, ...]


class _Token(NamedTuple):
    kind: str
    text: str
    at: int

    @property
    def keyword(self) -> str:
        return _SYNONYMS.get(self.text, self.text.lower())

    @property
    def unquoted(self) -> str:
        return re.sub(r"""\\([\\"'`])""", r"\1", self.text[1:-1])


@lru_cache(maxsize=64)
def parse_filter(text: str) -> Filter:
    """Raises `InvalidRequest`, which says what is expected where.

    >>> parse_filter('celsius > 90 and @key = "oven-1"').test({"celsius": 90.5}, b"oven-1")
    True
    """
    if len(text) > LENGTH_MAX:
        raise InvalidRequest(f"filter: it has {len(text):,} characters, and may have {LENGTH_MAX:,}")
    parser = _Parser(text)
    test = parser.any_of(0)
    if parser.next.kind != "end":
        parser.fail("`and`, `or` or the end")
    return Filter(test, tuple(parser.names))


class _Parser:
    def __init__(self, text: str) -> None:
        tokens = [_Token(found.lastgroup or "", found[0], found.start()) for found in _TOKEN.finditer(text)]
        self._left = [_Token("end", "", len(text)), *reversed(tokens)]
        self._literals = 0
        self.names: dict[str, None] = {}

    @property
    def next(self) -> _Token:
        return self._left[-1]

    def fail(self, expected: str) -> NoReturn:
        kind, text, at = self.next
        if kind == "other" and text in "\"'`“„\u2018":
            raise InvalidRequest(f"filter: the quote at character {at + 1} is not closed")
        found = "the end" if kind == "end" else f"`{text[:40].strip('`')}` at character {at + 1}"
        raise InvalidRequest(f"filter: found {found}, expected {expected}")

    def _takes(self, keyword: str) -> bool:
        return self.next.keyword == keyword and bool(self._left.pop())

    def _expect(self, keyword: str, expected: str) -> None:
        if not self._takes(keyword):
            self.fail(expected)

    def any_of(self, depth: int) -> Test:
        test = self._all_of(depth)
        while self._takes("or"):
            test = _either(test, self._all_of(depth))
        return test

    def _all_of(self, depth: int) -> Test:
        test = self._one(depth)
        while self._takes("and"):
            test = _both(test, self._one(depth))
        return test

    def _one(self, depth: int) -> Test:
        if depth > DEPTH_MAX:
            raise InvalidRequest(f"filter: brackets and `not` are nested at most {DEPTH_MAX} deep")
        if self._takes("not"):
            inner = self._one(depth + 1)
            return lambda fields, key: not inner(fields, key)
        if self._takes("("):
            inner = self.any_of(depth + 1)
            self._expect(")", "`and`, `or` or `)`")
            return inner
        is_key = self.next.text == KEY
        name, holds = self._field(), self._test()
        if is_key:
            return lambda _, key: key is not None and holds(key.decode(errors="replace"))
        self.names[name] = None
        return lambda fields, _: (value := look_up(fields, name)) is not MISSING and holds(value)

    def _field(self) -> str:
        token = self.next
        if token.kind not in ("word", "name") or token.keyword in ("and", "or"):
            self.fail("a field, as in `celsius > 90`; a name with spaces or signs goes between backticks")
        if len(token.text) > NAME_MAX:
            self.fail(f"a name of at most {NAME_MAX} characters")
        self._left.pop()
        return token.unquoted if token.kind == "name" else token.text

    def _test(self) -> Callable[[Any], bool]:
        if self._takes("exists"):
            self._count()
            return lambda _: True
        if self._takes("in"):
            self._expect("(", 'a list, such as `("a", "b")`')
            choices = [_comparison(operator.eq, self._literal())]
            while self._takes(","):
                choices.append(_comparison(operator.eq, self._literal()))
            self._expect(")", "`,` or `)`")
            return lambda value: any(equals(value) for equals in choices)
        if self._takes("contains"):
            literal = self._literal()
            equals, is_text = _comparison(operator.eq, literal), isinstance(literal, str)
            return lambda value: (
                any(map(equals, value)) if type(value) is list else is_text and type(value) is str and literal in value
            )
        if self._takes("="):
            return _comparison(operator.eq, self._literal())
        if self._takes("!="):
            equals = _comparison(operator.eq, self._literal())
            return lambda value: not equals(value)
        if (order := _ORDERS.get(self.next.text)) is None:
            # "Contains" is the field of the console's search form that looks for a text in a whole record.
            self.fail("one of `= != < <= > >= contains in exists`; to find a text anywhere, use Contains")
        self._left.pop()
        if self.next.keyword in _CONSTANTS:
            self.fail("a number or a text, since only these have an order")
        return _comparison(order, self._literal())

    def _literal(self) -> Any:
        token = self.next
        self._count()
        if token.kind == "text":
            return self._left.pop().unquoted
        if token.keyword in _CONSTANTS:
            return _CONSTANTS[self._left.pop().keyword]
        if (number := as_number(token.text)) is None:
            example = token.text[:40] if token.kind == "word" else "oven-1"
            self.fail(f'a number, true, false, null, or a text in quotes such as `"{example}"`')
        self._left.pop()
        return number

    def _count(self) -> None:
        self._literals += 1
        if self._literals > LITERALS_MAX:
            raise InvalidRequest(f"filter: it has more than {LITERALS_MAX} comparisons")


def _both(first: Test, second: Test) -> Test:
    return lambda fields, key: first(fields, key) and second(fields, key)


def _either(first: Test, second: Test) -> Test:
    return lambda fields, key: first(fields, key) or second(fields, key)


def _comparison(compare: Callable[[Any, Any], bool], literal: Any) -> Callable[[Any], bool]:
    """The literal says whether numbers, times or texts are compared. A value of another kind fails."""
    if literal is None or isinstance(literal, bool):
        return lambda value: value is literal
    if not isinstance(literal, str):
        return lambda value: (number := as_number(value)) is not None and compare(number, literal)
    if (time := parse_time(literal)) is not None:
        zone, ms = time.tzinfo or UTC, as_time(time)
        return lambda value: (found := as_time(value, zone)) is not None and compare(found, ms)
    return lambda value: type(value) is str and compare(value, literal)
