"""The comparison as a picture: small panels of bars, in SVG, for a light and a dark page.

Takes results and gives text; the same results give the same text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from xml.sax.saxutils import escape

from bench.harness.results import Results, Row, better
from bench.report import figures
from bench.report.figures import TITLES, Figure

THEMES = {
    "light": {"text": "#1f2328", "soft": "#59636e", "mine": "#0969da", "other": "#c8ced5", "line": "#d1d9e0"},
    "dark": {"text": "#f0f6fc", "soft": "#9198a1", "mine": "#4493f8", "other": "#3d444d", "line": "#3d444d"},
}  # fmt: skip
WIDTH, COLUMNS, MARGIN = 880, 2, 16
LABEL, VALUE, ROW, HEADING = 192, 70, 22, 46
FLEET_PANELS = [figures.FLEET_RATES[name] for name in ("200 devices", "three nodes, fsync always")]


def shown_figures() -> list[Figure]:
    """The figures that are drawn."""
    left_out = {figures.TAIL, *figures.FLEET} - {*FLEET_PANELS}
    return [figure for figure in figures.FIGURES if figure not in left_out]


def bars_of(results: Results, panel: Figure) -> list[Row]:
    """Each of zbroker's clients and each peer's best one, the best first."""
    return figures.ranked(figures.mine(results, panel) + figures.peers(results, panel))


def label_of(row: Row) -> str:
    """A system, and its client where there was a choice."""
    if row.scenario not in (figures.THROUGHPUT.scenario, figures.MEDIAN.scenario):
        return TITLES[row.system]
    client = row.client.partition(" -")[0].removesuffix(" of 100")  # there is not much room
    if row.scenario == figures.MEDIAN.scenario:
        client = client.partition(",")[0]  # a lone record is in no batch
    return f"{TITLES[row.system].partition(' ')[0]} · {client}"


def value_of(row: Row) -> str:
    """As people read it."""
    return f"{row.median / 1e6:.2f} M" if row.scenario == figures.THROUGHPUT.scenario else figures.said(row)


def svg(results: Results, theme: str) -> str:
    """The whole picture."""
    colours = THEMES[theme]
    panels = [(panel, bars) for panel in shown_figures() if (bars := bars_of(results, panel))]
    width = (WIDTH - MARGIN * (COLUMNS + 1)) // COLUMNS
    parts: list[str] = []
    top = MARGIN
    for at in range(0, len(panels), COLUMNS):
        row = panels[at : at + COLUMNS]
        for column, (panel, bars) in enumerate(row):
            parts += _panel(panel, bars, MARGIN + column * (width + MARGIN), top, width, colours)
        top += HEADING + ROW * max(len(bars) for _, bars in row) + MARGIN
    said = "; ".join(f"{p.title}: {', '.join(f'{label_of(b)} {value_of(b)}' for b in bars)}" for p, bars in panels)
    return "\n".join(
        [
            (
                f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" width="{WIDTH}" height="{top}" '
                'role="img" font-family="system-ui, sans-serif" font-size="12">'
            ),
            "<title>zbroker and other brokers, measured side by side</title>",
            f"<desc>{escape(said)}</desc>",
            *parts,
            "</svg>",
            "",
        ]
    )


def _panel(
    panel: Figure, bars: Sequence[Row], left: int, top: int, width: int, colours: dict[str, str]
) -> Iterable[str]:
    less = better(panel.metric) < 0
    most = max(row.median for row in bars) or 1
    room = width - LABEL - VALUE
    yield _text(left, top + 14, panel.title, colours["text"], 'font-weight="600" font-size="14"')
    unit = f"{panel.note}; {'shorter' if less else 'longer'} is better"
    yield _text(left, top + 31, unit, colours["soft"], 'font-size="11"')
    for number, row in enumerate(bars):
        y = top + HEADING + number * ROW
        mine = row.system == "zbroker"
        weight = 'font-weight="600"' if mine else ""
        length = max(1.0, row.median / most * room)
        yield _text(left, y + 12, label_of(row), colours["text" if mine else "soft"], weight)
        yield (
            f'<rect x="{left + LABEL}" y="{y + 1}" width="{length:.1f}" height="14" rx="2" '
            f'fill="{colours["mine" if mine else "other"]}"/>'
        )
        x = left + LABEL + length + 6
        yield _text(x, y + 12, value_of(row), colours["text" if mine else "soft"], weight)


def _text(x: float, y: float, text: str, colour: str, more: str) -> str:
    more = f" {more}" if more else ""
    return f'<text x="{x:.0f}" y="{y}" fill="{colour}"{more}>{escape(text)}</text>'
