"""Draws the result of `zbroker query` with Matplotlib.

The first column is the x axis. Each further numeric column gets a panel, since its unit may differ. The remaining
columns are the key, and each key gets a line.
"""

from __future__ import annotations

import math
import statistics
import warnings
from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import UTC, tzinfo
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from zbroker.base.text import escape_text, format_count
from zbroker.cli.query_results.query_output import are_numbers, replacing
from zbroker.errors import InvalidRequest
from zbroker.formats.zones import LocalZone

ROWS_MAX = 500_000
KEYS_MAX = 30
PANELS_MAX = 8
LABEL_MAX = 40
DAYS_MAX = 365_250
"""Keeps the axis, with its margins and ticks, within the years 1 to 9999 that Matplotlib can label."""
GAP_STEPS = 4
"""A line is interrupted where a step on the x axis is longer than this many usual steps."""
NEIGHBOURS = 5
"""How many steps on each side show what is usual, since a sensor's rate can change."""
MARKED_POINTS_MAX = 60

_STYLE = {
    "text.parse_math": False,
    "text.usetex": False,
    "svg.fonttype": "none",
    "date.epoch": "1970-01-01T00:00:00",
    "axes.formatter.useoffset": False,
    "axes.formatter.use_mathtext": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.xmargin": 0.01,
    "axes.grid": True,
    "grid.alpha": 0.3,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
}
_COLOURS = 10
_DASHES = ("-", "--", ":")
_MARKERS = ("o", "s", "^")

Point = tuple[float, float]


class Chart(NamedTuple):
    """What is drawn.

    Attributes:
        is_time: whether x is in days since 1970.
        categories: the text for each x, if the first column has neither numbers nor times.
        panels: for each numeric column, its name and the points of each key.
    """

    is_time: bool
    categories: list[str]
    panels: list[tuple[str, dict[str, list[Point]]]]


def write_plot(result: duckdb.DuckDBPyRelation, path: Path, zone: tzinfo | None, note: Callable[[str], None]) -> None:
    """Writes a picture in the format of the file's extension. A `zone` of None is the local zone."""
    import matplotlib
    from matplotlib.figure import Figure

    chart = read_chart(result, note)
    with matplotlib.rc_context(_STYLE), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        figure = Figure(figsize=(11, 2.6 + 2 * len(chart.panels)), dpi=130, layout="constrained")
        axes = _draw_panels(figure, chart)
        axes.set_xlabel(_label(result.columns[0]))
        if chart.is_time:
            _label_times(axes, zone, has_zone="ZONE" in str(result.types[0]))
        elif chart.categories:
            ticks = range(0, len(chart.categories), math.ceil(len(chart.categories) / KEYS_MAX))
            axes.set_xticks(ticks, [_label(chart.categories[at]) for at in ticks], rotation=30, ha="right")
        with replacing(path) as unfinished:
            figure.savefig(unfinished, format=path.suffix[1:].lower())
    if path.suffix.lower() != ".svg" and any("missing from" in str(warning.message) for warning in caught):
        note("the plot's font lacks some letters of the labels; an .svg file uses the fonts of its viewer")


def read_chart(result: duckdb.DuckDBPyRelation, note: Callable[[str], None]) -> Chart:
    """Runs a query, and returns its rows as points. Raises `InvalidRequest` if they make no readable picture."""
    is_number = are_numbers(result)
    numbers = [at for at in range(1, len(is_number)) if is_number[at]]
    if not 0 < len(numbers) <= PANELS_MAX:
        raise InvalidRequest(
            f"--plot needs 1 to {PANELS_MAX} numeric columns after the first column, and found {len(numbers)}; "
            "select columns such as `_timestamp, _key, celsius`, or `_timestamp, _number` for plain numbers"
        )
    is_time = result.types[0].id.startswith(("timestamp", "date"))
    x = "#1::double" if is_number[0] else "#1::varchar"
    if is_time:
        x = "epoch(#1) / 86400"
    keys = [f"coalesce(#{at + 1}::varchar, 'NULL')" for at in range(1, len(is_number)) if not is_number[at]]
    columns = [x, " || ', ' || ".join(keys) or "''", *(f"#{at + 1}::double" for at in numbers)]
    rows = result.project(", ".join(columns)).limit(ROWS_MAX + 1).fetchall()
    _check_size(rows)
    if is_time and any(math.isfinite(row[0] or 0) and abs(row[0] or 0) > DAYS_MAX for row in rows):
        raise InvalidRequest("--plot cannot draw times that are over 1,000 years from 1970; exclude them with `where`")
    categories = list(dict.fromkeys(row[0] for row in rows if isinstance(row[0], str)))
    if result.types[0].id == "time":
        categories.sort()
    if categories:
        positions = {name: at for at, name in enumerate(categories)}
        rows = [(positions.get(row[0]), *row[1:]) for row in rows]
    panels = [(result.columns[at], _lines(rows, cell, note)) for cell, at in enumerate(numbers, 2)]
    if not any(lines for _, lines in panels):
        raise InvalidRequest("the result has no numbers to plot; check the query and its period without --plot")
    return Chart(is_time, categories, panels)


def with_gaps(points: Sequence[Point]) -> list[Point]:
    """Returns points in the order of x, with a NaN in each gap, at which Matplotlib interrupts the line."""
    places = sorted({x for x, _ in points})
    steps = [after - before for before, after in pairwise(places)]
    shortest_gap = GAP_STEPS * min(steps, default=0)
    gaps = []
    for at, step in enumerate(steps):
        if step > shortest_gap:
            nearby = steps[max(0, at - NEIGHBOURS) : at + NEIGHBOURS + 1]
            if step > GAP_STEPS * statistics.median_low(nearby):
                gaps.append((places[at] + step / 2, math.nan))
    return sorted([*points, *gaps], key=lambda point: point[0])


def _check_size(rows: list[Any]) -> None:
    if len(rows) > ROWS_MAX:
        raise InvalidRequest(
            f"--plot draws at most {ROWS_MAX:,} rows; group them, as in "
            "`select date_trunc('minute', _timestamp), _key, avg(celsius) from readings group by all`"
        )
    if (count := len({row[1] for row in rows})) > KEYS_MAX:
        raise InvalidRequest(
            f"--plot draws at most {KEYS_MAX} keys, and the columns that are not numeric make {count:,}; "
            "select fewer columns, or choose keys with `where`"
        )


def _lines(rows: list[Any], cell: int, note: Callable[[str], None]) -> dict[str, list[Point]]:
    lines = defaultdict(list)
    left_out = 0
    for row in rows:
        if row[cell] is None:
            continue
        if row[0] is not None and math.isfinite(row[0]) and math.isfinite(row[cell]):
            lines[row[1]].append((row[0], row[cell]))
        else:
            left_out += 1
    if left_out:
        note(f"the plot leaves out {format_count(left_out, 'point')} with NaN, infinity, or null in the first column")
    return dict(lines)


def _draw_panels(figure: Any, chart: Chart) -> Any:
    """Draws all lines and the legend. Returns the lowest panel, which shows the x axis."""
    keys = sorted({key for _, lines in chart.panels for key in lines})
    grid = figure.subplots(len(chart.panels), sharex=True, squeeze=False)[:, 0]
    drawn = {}
    for axes, (name, lines) in zip(grid, chart.panels, strict=True):
        axes.set_ylabel(_label(name))
        for key in sorted(lines):
            xs, ys = zip(*with_gaps(lines[key]), strict=True)
            style, colour = divmod(keys.index(key), _COLOURS)
            dashes = "none" if chart.categories else _DASHES[style]
            marked = None if chart.categories or len(xs) <= MARKED_POINTS_MAX else _lone_points(ys)
            (drawn[key],) = axes.plot(xs, ys, color=f"C{colour}", ls=dashes, marker=_MARKERS[style], markevery=marked)
    if keys != [""]:
        handles = [drawn[key] for key in keys]
        columns = math.ceil(len(keys) / (KEYS_MAX / 2))
        figure.legend(handles, list(map(_label, keys)), loc="outside right upper", frameon=False, ncols=columns)
    return grid[-1]


def _lone_points(ys: Sequence[float]) -> list[bool]:
    """Returns which points lie between two gaps, where no line shows them."""
    is_gap = [True, *map(math.isnan, ys), True]
    return [is_gap[at] and is_gap[at + 2] for at in range(len(ys))]


def _label_times(axes: Any, zone: tzinfo | None, *, has_zone: bool) -> None:
    from matplotlib import dates

    shown: tzinfo = UTC
    if has_zone:
        shown = zone or LocalZone()
        axes.set_xlabel(f"{axes.get_xlabel()} ({zone or 'local time'})")
    first = min(panel.dataLim.x0 for panel in axes.figure.axes)
    last = max(panel.dataLim.x1 for panel in axes.figure.axes)
    # Matplotlib's own caption has the last tick's date, which would put the last week of March into April.
    axes.set_xlabel(f"{axes.get_xlabel()}, from {dates.num2date(first, shown):%Y-%m-%d %H:%M}")
    if first == last:  # Matplotlib would show several years
        axes.set_xlim(first - 1, last + 1)
    locator = dates.AutoDateLocator(tz=shown)
    formats = ["%Y", "%b", "%a %d", "%H:%M", "%H:%M", "%S.%f"]
    axes.xaxis.set_major_locator(locator)
    axes.xaxis.set_major_formatter(dates.ConciseDateFormatter(locator, tz=shown, formats=formats, show_offset=False))


def _label(text: str) -> str:
    """Returns a text that fits. Its end stays, because keys often differ only there."""
    text = escape_text(text)
    half = LABEL_MAX // 2
    return text if len(text) <= LABEL_MAX else f"{text[:half]}…{text[-half:]}"
