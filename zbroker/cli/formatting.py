"""Numbers, times and tables as text. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

import click

from zbroker.base.iso_time import format_timestamp as format_timestamp
from zbroker.base.text import escape_text as escape_text
from zbroker.base.text import format_count as format_count
from zbroker.base.text import format_size as format_size

if TYPE_CHECKING:
    from rich.table import Table

T = TypeVar("T")
Row = Sequence[str]


# Numbers and times --------------------------------------------------------------------------------


def format_seconds(seconds: float) -> str:
    """A duration in its two largest units.

    >>> format_seconds(0.4), format_seconds(75), format_seconds(93_784)
    ('0s', '1m 15s', '1d 2h')
    """
    left = int(seconds)
    parts: list[str] = []
    for unit, length in (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)):
        number, left = divmod(left, length)
        if number or parts:
            parts.append(f"{number}{unit}")
    return " ".join(part for part in parts[:2] if part[0] != "0") or "0s"


def format_record_rate(rate: float) -> str:
    """Records per second.

    >>> format_record_rate(0), format_record_rate(0.25), format_record_rate(125000.4)
    ('0/s', '0.2/s', '125,000/s')
    """
    return f"{rate:.1f}/s" if 0 < rate < 10 else f"{rate:,.0f}/s"


def format_known(value: T | None, write: Callable[[T], str] = str, unknown: str = "?") -> str:
    """A value that may be unknown, such as one that only a partition's leader knows.

    >>> format_known(1536, format_size), format_known(None, format_size)
    ('1.50 KiB', '?')
    """
    return unknown if value is None else write(value)


# Tables -------------------------------------------------------------------------------------------


def align_table(columns: Row, rows: Sequence[Row], numbers: Sequence[str] = ()) -> list[str]:
    """The table's lines, with two spaces between columns and none at the end of a line.

    >>> align_table(["name", "size"], [["a", "10"], ["bcdef", "7"]], ["size"])
    ['name   size', 'a        10', 'bcdef     7']
    """
    table = [columns, *([escape_text(cell) for cell in row] for row in rows)]
    widths = [max(len(row[at]) for row in table) for at in range(len(columns))]
    right = [name in numbers for name in columns]
    return [
        "  ".join(
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(row, widths, right, strict=True)
        ).rstrip()
        for row in table
    ]


def rich_table(columns: Row, rows: Sequence[Row], numbers: Sequence[str] = ()) -> Table:
    """The table for rich, which draws it with lines."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for name in columns:
        table.add_column(name, no_wrap=True, justify="right" if name in numbers else "left")
    for row in rows:
        table.add_row(*(Text(escape_text(cell)) for cell in row))
    return table


def align_facts(facts: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Names with their values, one per line. Names are dimmed, unless `click.echo` writes them to a pipe."""
    width = max((len(name) for name, _ in facts), default=0)
    for name, value in facts:
        yield f"{click.style(name.ljust(width), dim=True)}  {escape_text(value)}".rstrip()
