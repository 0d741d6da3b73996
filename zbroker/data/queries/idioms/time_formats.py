"""Builds DuckDB's SQL for PostgreSQL's `to_char`, `to_timestamp` and `to_date` with a format of times. Pure.

PostgreSQL writes a format as `YYYY-MM-DD HH24:MI`, and DuckDB as `%Y-%m-%d %H:%M`. A format is split into *pieces*,
each of which is a pattern or a fixed text. Most patterns have a code in `strftime` and `strptime`. For output, the
others, such as the quarter `Q`, are computed by an expression and concatenated. An unknown pattern is refused, so that
no query gets another text than PostgreSQL would give.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from zbroker.data.queries.sent_values.parts import let
from zbroker.data.queries.statement import literal
from zbroker.errors import InvalidRequest

_CODES = {
    "YYYY": "%Y", "YY": "%y", "MM": "%m", "MONTH": "%B", "MON": "%b", "DD": "%d", "DDD": "%j", "DAY": "%A", "DY": "%a",
    "HH24": "%H", "HH12": "%I", "HH": "%I", "AM": "%p", "PM": "%p", "MI": "%M", "SS": "%S", "MS": "%g", "US": "%f",
    "FF3": "%g", "FF6": "%f", "IYYY": "%G", "IW": "%V", "ID": "%u",
}  # fmt: skip
"""The patterns that `strftime` and `strptime` have too."""
_COMPUTED = {
    "Q": "quarter({})::varchar",
    "D": "(dayofweek({}) + 1)::varchar",
    "W": "((day({}) + 6) // 7)::varchar",
    "WW": "printf('%02d', (dayofyear({}) + 6) // 7)",
}
_SIGN = "if(timezone({0}) < 0, '-', '+')"
_HOURS = "printf('%02d', abs(timezone({0})) // 3600)"
_MINUTES = "printf('%02d', abs(timezone({0})) // 60 % 60)"
_OF_ZONE = {
    "TZH": f"{_SIGN} || {_HOURS}",
    "TZM": _MINUTES,
    "OF": f"{_SIGN} || {_HOURS} || if(timezone({{0}}) % 3600 = 0, '', ':' || {_MINUTES})",
}
_OF_INTERVAL = {
    "YYYY": ("year({})", 4),
    "MM": ("month({})", 2),
    "DD": ("day({})", 2),
    "HH24": ("hour({})", 2),
    "MI": ("minute({})", 2),
    "SS": ("second({})", 2),
    "MS": ("(millisecond({}) % 1000)", 3),
    "US": ("(microsecond({}) % 1000000)", 6),
}
_WORDS = ("MONTH", "MON", "DAY", "DY", "AM", "PM")
_FRACTIONS = ("MS", "US", "FF3", "FF6")
_LONGEST_NAME = len("September")

_NAMES = "|".join(sorted({*_CODES, *_COMPUTED, *_OF_ZONE, "SSSS", "IDDD", "YYY", "IYY"}, key=len, reverse=True))
_PIECE = re.compile(
    rf'"(?P<quoted>(?:[^"\\]|\\.)*)"|(?P<prefix>(?:FM|TM)*)(?P<name>{_NAMES})|(?P<unknown>[a-z]+|")|(?P<other>.)',
    re.IGNORECASE | re.DOTALL | re.ASCII,
)


class _Piece(NamedTuple):
    """A pattern, whose `name` is in upper case, or else a fixed text."""

    text: str
    name: str = ""
    prefix: str = ""


def formatted_time(time: str, pattern: str, *, has_zone: bool) -> str:
    """Returns the SQL for `to_char` of a time.

    >>> formatted_time("t", 'FMDD Mon "at" HH24:MI', has_zone=False)
    "(strftime(t::timestamp, '%-d %b at %H:%M'))"
    """
    pieces = list(_pieces(pattern, [*_CODES, *_COMPUTED, *(_OF_ZONE if has_zone else ())]))

    def joined(name: str) -> Iterator[str]:
        local = f"{name}::timestamp"
        for is_plain, run in itertools.groupby(pieces, key=lambda one: _code_of(one) is not None):
            if is_plain:
                yield f"strftime({local}, {literal(''.join(_code_of(one) or '' for one in run))})"
            else:
                yield from (_computed(one, name if one.name in _OF_ZONE else local) for one in run)

    return _concatenated(time, joined)


def formatted_interval(interval: str, pattern: str) -> str:
    """Returns the SQL for `to_char` of an interval."""
    pieces = list(_pieces(pattern, _OF_INTERVAL))

    def joined(name: str) -> Iterator[str]:
        for one in pieces:
            if not one.name:
                yield literal(one.text)
                continue
            part, digits = _OF_INTERVAL[one.name]
            part = part.format(name)
            digits = 1 if "FM" in one.prefix and one.name not in _FRACTIONS else digits
            yield f"if({part} < 0, '-', '') || printf('%0{digits}d', abs({part}))"

    return _concatenated(interval, joined)


def parsed_time(text: str, pattern: str, *, is_constant: bool) -> str:
    """Returns the SQL for the time in a text. As in PostgreSQL, the text may end before its format does."""
    pieces = list(_pieces(pattern, [*_CODES, *_OF_ZONE]))
    names = {one.name for one in pieces}
    if names.isdisjoint({"YYYY", "YY", "IYYY"}):
        raise InvalidRequest(f"the format {literal(pattern)} has no year; for a time of day, write x::time")
    codes = [_CODES.get(one.name, "%z") if one.name else one.text.replace("%", "%%") for one in pieces]
    ends = [at for at in range(len(pieces) - 1, 0, -1) if pieces[at - 1].name and not pieces[at].name]
    formats = [re.sub("%z:?%z", "%z", "".join(codes[:end])) for end in (len(codes), *ends)]
    lenient = f"try_strptime(x, {literal(formats[0])})"
    if not names.isdisjoint(_OF_ZONE):
        if "YY" in names:  # the instant does not tell the end of 69 from the start of 70
            raise InvalidRequest(f"a format with a zone needs YYYY; if 69 means 1969, write {lenient}")
        formats = formats[:1]  # DuckDB would take UTC for a text without its zone
    elif not names.isdisjoint({"HH", "HH12"}) and names.isdisjoint({"AM", "PM"}):
        text, formats = f"({text} || ' AM')", [f"{one} %p" for one in formats]
    listed = f"[{', '.join(map(literal, formats))}]"
    advice = literal(
        f" does not have the format {pattern}; correct the format, or write x::timestamptz for ISO 8601, or "
        f"{lenient} to get null for such a text"
    )
    if is_constant:
        time = f"strptime({text}, {listed})"
    else:
        time = let(text, lambda name: f"coalesce(try_strptime({name}, {listed}), error({name} || {advice}))")
    if "YY" not in names:
        return time
    # Two digits mean 1970 to 2069 in PostgreSQL, and 1969 to 2068 in DuckDB.
    return let(time, lambda name: f"if(year({name}) = 1969, {name} + interval 100 year, {name})")


def _pieces(pattern: str, known: Collection[str]) -> Iterator[_Piece]:
    for found in _PIECE.finditer(pattern):
        name = (found["name"] or "").upper()
        if name in known:
            yield _Piece(found["name"], name, found["prefix"].upper())
        elif name or found["unknown"]:
            raise InvalidRequest(
                f"the format {literal(pattern)} has the unknown pattern {found[0]}; put fixed text in double quotes, "
                f'as in "T", and use the patterns {", ".join(known)}'
            )
        else:
            yield _Piece(found["other"] or re.sub(r"\\(.)", r"\1", found["quoted"]))


def _concatenated(operand: str, pieces: Callable[[str], Iterator[str]]) -> str:
    def unless_null(name: str) -> str:
        texts = list(pieces(name))
        if len(texts) == 1 and name in texts[0]:
            return texts[0]
        return f"if({name} is null, null, {' || '.join(texts) or 'null::varchar'})"

    return f"({let(operand, unless_null)})"


def _code_of(piece: _Piece) -> str | None:
    """Returns a piece in the format of `strftime`; None if that cannot express it."""
    if not piece.name:
        return piece.text.replace("%", "%%") or None
    code = _CODES.get(piece.name)
    if piece.name in _WORDS:
        return code if piece.text in ("Mon", "Dy", "AM", "PM") else None
    if "FM" in piece.prefix and piece.name not in _FRACTIONS:
        return f"%-{code[1]}" if code and code[1] in "ymdjHIMS" else None
    return code


def _computed(piece: _Piece, time: str) -> str:
    if not piece.name:
        return literal(piece.text)
    if piece.name in _OF_ZONE:
        return _OF_ZONE[piece.name].format(time)
    sql = f"strftime({time}, '{_CODES[piece.name]}')" if piece.name in _CODES else _COMPUTED[piece.name].format(time)
    if piece.name not in _WORDS:
        return f"{sql}::integer::varchar" if "FM" in piece.prefix else sql
    if piece.name in ("MONTH", "DAY") and not piece.prefix:
        sql = f"rpad({sql}, {_LONGEST_NAME}, ' ')"
    return f"upper({sql})" if piece.text.isupper() else f"lower({sql})" if piece.text.islower() else sql
