"""Builds DuckDB's SQL for PostgreSQL's `to_char(number, format)`, which DuckDB lacks. Pure.

In a format, `9` is a digit that is left blank if it is a leading zero, and `0` is a digit that is always shown. `,` or
`G` separates groups, and `.` or `D` is the point. The result is padded to the format's width plus one place for the
sign. The prefix `FM` drops that padding, and the trailing zeros in places written as `9`. So `FM9,990.00` makes
`1,234.50` of 1234.5. A number that is too large shows `#` for each digit, as in PostgreSQL.

Any other format is refused, so that no query gets another text than PostgreSQL would give.
"""

from __future__ import annotations

import re

from zbroker.data.queries.sent_values.parts import let
from zbroker.data.queries.statement import literal
from zbroker.errors import InvalidRequest

_TEXT = r'(?:"[^"\\]*"|[^-+,.0-9a-z"\\])*'
_FORMAT = re.compile(
    rf"(?P<fm>FM)?(?P<before>{_TEXT})(?P<whole>[90]+(?:[,G][90]+)*)(?:[.D](?P<fraction>[90]+))?(?P<after>{_TEXT})",
    re.IGNORECASE,
)
_DIGITS_MAX = 37
"""A format has at most so many digits, because the number is cast to DuckDB's DECIMAL, which has up to 38."""


def is_number_format(pattern: str) -> bool:
    """Returns whether a format has places for digits, unlike the fixed zeros in 'HH24:00'."""
    bare = re.sub('"[^"]*"', "", pattern)
    return bool(re.search("[90]", bare)) and not re.search("YY|MM|MON|DD|DA?Y|HH", bare, re.IGNORECASE)


def formatted_number(number: str, pattern: str) -> str:
    """Returns the SQL for `to_char` of a number."""
    found = _FORMAT.fullmatch(pattern)
    if not found or len(re.findall("[90]", found["whole"] + (found["fraction"] or ""))) > _DIGITS_MAX:
        raise InvalidRequest(
            f"the format {literal(pattern)} is unknown; a number's format has FM, the digits 9 and 0, commas, a point "
            """and text in double quotes, as in 'FM9,990.00" kW"'. Or write printf('%+.2f', x)"""
        )
    whole, fraction = found["whole"].upper().replace("G", ","), found["fraction"] or ""
    places = f"{whole}.{fraction}".rstrip(".")
    is_short = bool(found["fm"])

    def spelt(text: str) -> str:
        decimal = f"try_cast({text} as decimal(38, {len(fraction)}))"
        fits = f"abs({decimal}) < 1{'0' * len(whole.replace(',', ''))}"
        digits = _digits(f"abs({decimal})::varchar", whole, fraction, is_short=is_short)
        sign = f"if({decimal} < 0, '-', '')"
        body = f"{sign} || if({fits}, {digits}, '{re.sub('[90]', '#', places)}')"
        padded = body if is_short else f"lpad({body}, {len(places) + 1}, ' ')"
        return f"if({text} is null, null, {padded})"

    before, after = (literal(found[name].replace('"', "")) for name in ("before", "after"))
    return f"({before} || {let(f'({number})::varchar', spelt)} || {after})"


def _digits(text: str, whole: str, fraction: str, *, is_short: bool) -> str:
    """Returns the SQL that spells a number without a sign, whose text has as many places as `fraction`."""
    count = len(whole.replace(",", ""))
    zeros = len(whole.replace(",", "").lstrip("9"))
    kept = len(fraction.rstrip("9"))
    digits = f"ltrim(split_part({text}, '.', 1), '0')"
    least = str(zeros or int(not fraction))
    if is_short and fraction and not zeros and not kept:  # a zero would be a bare point
        least = f"({text}::double = 0)::integer"
    padded = f"lpad(lpad({digits}, greatest(length({digits}), {least})::integer, '0'), {count}, ' ')"
    groups = "".join(f"(.{{{len(group)}}})" for group in whole.split(","))
    members = ",".join(f"\\{number}" for number in range(1, whole.count(",") + 2))
    sql = f"ltrim(regexp_replace({padded}, '{groups}', '{members}'), ' ,')"
    if not fraction:
        return sql
    after = f"split_part({text}, '.', 2)"
    if is_short:
        after = f"left({after}, {kept}) || rtrim(substr({after}, {kept + 1}), '0')"
    return f"{sql} || '.' || {after}"
