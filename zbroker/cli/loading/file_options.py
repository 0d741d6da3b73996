"""The options of `produce` for `--csv`, `--jsonl` and `--parquet`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from zbroker.cli.parsing import ParsedText, WholeNumber
from zbroker.formats.escapes import unescape
from zbroker.formats.key_templates import parse_key_template

_Command = TypeVar("_Command", bound=Callable[..., Any])

ONLY_FOR_CSV = ("delimiter", "decimal", "header_line", "columns", "skip_rows", "number_fields")
ONLY_FOR_TIMES = ("time_format", "time_zone", "in_order")

_DELIMITER_NAMES = {"tab": "\t", "space": " "}


def _time_format(text: str) -> str:
    from zbroker.formats.row_times import check_format

    return check_format(text)


def _time_zone(text: str) -> str:
    from zbroker.formats.zones import parse_zone

    parse_zone(text)
    return text


def _encoding(text: str) -> str:
    try:
        " ".encode(text)
    except (LookupError, ValueError):
        raise ValueError(f"found {text!r}, expected an encoding such as utf-8, cp1251 or shift_jis") from None
    return text


def _delimiter(text: str) -> str:
    found = _DELIMITER_NAMES.get(text.lower()) or unescape(text).decode(errors="replace")
    if len(found) != 1 or found in '"\r\n':
        raise ValueError(f"found {text!r}, expected one character, such as ';' or '\\t'")
    return found


def _columns(text: str) -> tuple[str, ...]:
    import csv

    try:
        names = tuple(name.strip() for name in next(csv.reader([text], skipinitialspace=True)))
    except csv.Error:
        names = ()
    if not names or not all(names) or len(set(names)) < len(names):
        raise ValueError(f"found {text!r}, expected different names between commas, such as time,sensor,celsius")
    return names


def _decimal(text: str) -> str:
    if text not in ("point", "comma", ".", ","):
        raise ValueError(f"found {text!r}, expected point or comma")
    return "." if text in ("point", ".") else ","


_OPTIONS = (
    click.option("--key-field", metavar="NAME", help="The field that is also the record's key."),
    click.option(
        "--key-template",
        metavar="TEXT",
        type=ParsedText(parse_key_template),
        help="Build the record's key from fields, as in 'farm/{device}/state'.",
    ),
    click.option(
        "--time-field",
        "time_fields",
        metavar="NAME",
        multiple=True,
        help="The field that is also the record's time. Give it twice for a date and a time of day.",
    ),
    click.option(
        "--time-format",
        metavar="FORMAT",
        type=ParsedText(_time_format),
        help="The format of --time-field: a pattern such as '%d/%m/%Y %H:%M'; s, ms, us or ns since 1970; or excel.",
    ),
    click.option(
        "--time-zone",
        metavar="ZONE",
        type=ParsedText(_time_zone),
        help="The zone of times that have no zone: Europe/Berlin, UTC, +01:00 or local.",
    ),
    click.option(
        "--in-order",
        is_flag=True,
        help="Each key's rows are sorted by time. This resolves the hour that repeats when daylight saving time ends.",
    ),
    click.option(
        "--encoding",
        metavar="NAME",
        type=ParsedText(_encoding),
        help="The encoding of --csv or --jsonl, if it is not UTF-8, UTF-16 or Windows-1252.",
    ),
    click.option(
        "--delimiter",
        metavar="CHAR",
        type=ParsedText(_delimiter),
        help="The character between the cells of --csv, or space for one or more spaces.",
    ),
    click.option("--decimal", metavar="point|comma", type=ParsedText(_decimal), help="The decimal mark of --csv."),
    click.option("--header-line", metavar="N", type=WholeNumber(1), help="The line of --csv with the columns' names."),
    click.option(
        "--columns",
        metavar="NAME,…",
        type=ParsedText(_columns),
        help="The columns' names, if --csv has no header. With --header-line, they replace that line's names.",
    ),
    click.option(
        "--skip-rows",
        metavar="N",
        type=WholeNumber(0),
        help="Skip N rows below the header, such as units. Without a header, skip the first N rows. "
        "Blank lines do not count.",
    ),
    click.option(
        "--text-field",
        "text_fields",
        metavar="NAME",
        multiple=True,
        help="A column of --csv or --parquet that is stored as text.",
    ),
    click.option(
        "--number-field", "number_fields", metavar="NAME", multiple=True, help="A column of --csv that holds numbers."
    ),
)


def file_options(command: _Command) -> _Command:
    """Adds an option for each attribute of `ReadOptions` that users set."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def check_file_options(given: dict[str, Any], *, is_csv: bool, is_jsonl: bool, is_parquet: bool) -> None:
    """Refuses options that would have no effect."""
    if both := set(given["text_fields"]) & set(given["number_fields"]):
        raise click.UsageError(f"{min(both)!r} cannot be both a --text-field and a --number-field")
    for name in (name for name, value in given.items() if value):
        option = "--" + name.replace("_fields", "_field").replace("_", "-")
        if name in ONLY_FOR_CSV and not is_csv:
            raise click.UsageError(f"{option} needs --csv")
        if name == "text_fields" and not (is_csv or is_parquet):
            raise click.UsageError(f"{option} needs --csv or --parquet")
        if name == "encoding" and not (is_csv or is_jsonl):
            raise click.UsageError(f"{option} needs --csv or --jsonl")
        if not (is_csv or is_jsonl or is_parquet):
            raise click.UsageError(f"{option} needs --csv, --jsonl or --parquet")
        if name in ONLY_FOR_TIMES and not given["time_fields"]:
            raise click.UsageError(f"{option} needs --time-field")
