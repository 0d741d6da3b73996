"""The parts of README and docs that are written from results.

A part stands between `<!-- measured: NAME -->` and `<!-- end -->`, and `WRITERS[NAME]` writes it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType

from bench.harness.goals import Goals
from bench.harness.results import Results, Row
from bench.harness.worker import ROOT
from bench.lan import page as lan_page
from bench.mqtt import goals as mqtt_goals
from bench.mqtt import page as mqtt_page
from bench.probes.box import page as box_page
from bench.queues import page as queue_page
from bench.queues.celery import goals as celery_goals
from bench.queues.celery import page as celery_page
from bench.report import chart, figures, further, losses
from bench.report.figures import TITLES, Figure, mine, peers
from bench.scenarios import fleet
from bench.sql import goals as sql_goals
from bench.sql import page as sql_page
from bench.usual import cases as usual_cases
from bench.usual import cluster as cluster_cases
from bench.usual import page as usual_page
from bench.usual import sealed as sealed_cases
from bench.views import goals as views_goals
from bench.views import page as views_page
from bench.wide import page as wide_page
from bench.years import goals as years_goals
from bench.years import page as years_page

RESULTS = ROOT / "bench" / "results"
PUBLISHED = RESULTS / "published.json"
USUAL = RESULTS / "usual.json"
SEALED = RESULTS / "sealed.json"
CLUSTER = RESULTS / "cluster.json"
PAGES = (ROOT / "README.md", ROOT / "docs/reference/performance.md", ROOT / "docs/reference/benchmarks.md")
GUIDES = (ROOT / "docs/guides/sd-cards.md",)
"""Pages with a written part, whose other text may name rates too."""
PICTURES = {theme: ROOT / "docs" / f"comparison-{theme}.svg" for theme in chart.THEMES}
PART = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LOSS_HEADER = ("case", "ahead of zbroker (by a factor of)")
PEERS = [name for name in TITLES if name != "zbroker"]


def publishable(path: Path) -> Results:
    """A file's results; ends the program where they were not measured by the method."""
    results = Results.read(path)
    if reasons := figures.objections(results):
        raise SystemExit(f"{path} cannot be published: {'; '.join(reasons)}. Measure with `python -m bench --json`.")
    return results


def table(header: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """A Markdown table."""
    lines = [[*header], *([*row] for row in rows)]
    lines.insert(1, ["---"] * len(lines[0]))
    return "\n".join("| " + " | ".join(line) + " |" for line in lines) + "\n"


def comparisons(results: Results) -> Iterator[tuple[str, Figure, Row]]:
    """A title and zbroker's row, for each figure and each of zbroker's clients."""
    for figure in figures.COMPARED:
        rows = mine(results, figure)
        for row in rows:
            yield figure.title + f", `{row.client}`" * (len(rows) > 1), figure, row


def by_peer(results: Results, figure: Figure, cell: Callable[[Row], str]) -> list[str]:
    """A cell for each peer."""
    cells = {row.system: cell(row) for row in peers(results, figure)}
    return [cells.get(name, "") for name in PEERS]


def headline(_published: Results) -> str:
    """Returns the README's figures: the main usual jobs, beside the best peers."""
    results = usual_page.publishable(USUAL)
    header, *rows = usual_page.beside_best(results, usual_cases.HEADLINE)
    rows.append(usual_page.beside_best(_sealed_results(), sealed_cases.READS)[1])
    cores = results.head["machine"]["cores"]
    return f"With default settings, one node and Python clients, on {cores} shared cores:\n\n" + table(header, rows)


def usual(_published: Results) -> str:
    """Returns all usual jobs, beside the best peers."""
    results = usual_page.publishable(USUAL)
    header, *rows = usual_page.beside_best(results, usual_cases.CASES)
    return table(header, rows) + "\n" + usual_page.conditions(results)


def usual_medians(_published: Results) -> str:
    """Returns every system's figures of the usual jobs."""
    results = usual_page.publishable(USUAL)
    header, *rows = usual_page.medians(results)
    return usual_page.conditions(results) + usual_page.versions(results) + "\n" + table(header, rows)


def _sealed_results() -> Results:
    return usual_page.publishable(SEALED, sealed_cases.CASES, ["kafka"])


def sealed_reads(_published: Results) -> str:
    """Returns the rates at which a sensor's sealed segments are read, beside Kafka."""
    results = _sealed_results()
    _, *rows = usual_page.beside_best(results, sealed_cases.READS)
    rates = table(["job", "zbroker", "peer", "zbroker is"], [row[:4] for row in rows])
    return rates + "\n" + usual_page.conditions(results, sealed_cases.COMMAND)


def sealed(published: Results) -> str:
    """Returns all figures of a sensor's sealed segments."""
    header, *rows = usual_page.own_figures(_sealed_results(), sealed_cases.OWN)
    return sealed_reads(published) + "\n" + table(header, rows)


def _cluster_results() -> Results:
    return usual_page.publishable(CLUSTER, cluster_cases.CASES, cluster_cases.PEERS)


def cluster(_published: Results) -> str:
    """Returns the usual jobs on three nodes, beside the best peer."""
    results = _cluster_results()
    _, *rows = usual_page.beside_best(results, cluster_cases.CASES)
    ratios = table(["job", "zbroker, fsync and keys", "best peer", "zbroker is"], [row[:4] for row in rows])
    return ratios + "\n" + usual_page.conditions(results, cluster_cases.COMMAND)


def cluster_medians(_published: Results) -> str:
    """Returns every system's figures of the usual jobs on three nodes."""
    results = _cluster_results()
    header, *rows = usual_page.medians(results, cluster_cases.CASES, cluster_cases.PEERS)
    run = usual_page.conditions(results, cluster_cases.COMMAND) + usual_page.versions(results, cluster_cases.PEERS)
    return run + "\n" + table(header, rows)


def slower(results: Results) -> str:
    """Returns every figure of `python -m bench` in which a peer is ahead."""
    rows = [
        (title, leaders)
        for title, figure, own in comparisons(results)
        if (leaders := losses.describe_leaders(own, peers(results, figure), TITLES))
    ]
    return table(LOSS_HEADER, rows)


def conditions(results: Results) -> str:
    """What was run, where, and what ran."""
    head, machine = results.head, results.head["machine"]
    return (
        f"`python -m bench` measured commit `{head['commit']}` on {head['date'].split()[0]}: {machine['cores']} cores "
        f"({machine['cpu']}), {machine['memory_gib']} GiB, {machine['system'].partition('-')[0]}, "
        f"Python {machine['python']}. Each rate and latency was measured for {head['seconds']:g} s after its warm-up, "
        f"in {head['runs']} runs; each of the fleet's for {head['seconds'] * fleet.SHARE:g} s.\n\n"
    ) + table(("system", "server; libraries"), ([TITLES[name], text] for name, text in head["versions"].items()))


def medians(results: Results) -> str:
    """A row for each case, a column for each system."""

    def cell(row: Row) -> str:
        return "at least " * figures.is_lower_bound(results, row) + figures.with_spread(row)

    rows = [
        [f"{title}, {figure.metric.split()[-1]}", cell(own), *by_peer(results, figure, cell)]
        for title, figure, own in comparisons(results)
    ]
    reasons = dict.fromkeys(f"{TITLES[entry['system']]}: {entry['why']}." for entry in results.skipped)
    return table(("case", *TITLES.values()), rows) + "\nEmpty cells:\n\n" + "".join(f"- {why}\n" for why in reasons)


def clients(results: Results) -> str:
    """The clients that were tried, the winner first."""
    rows = []
    for name in PEERS:
        cells = []
        for figure in (figures.THROUGHPUT, figures.MEDIAN):
            tried = results.trials_of(*figure.case, name) or results.of(*figure.case, figure.metric, name)
            winner, *others = (row.client for row in figures.ranked(tried))
            cells.append("; ".join([f"**{winner}**", *others]))
        rows.append([TITLES[name], *cells])
    return table(("system", "throughput", "lone record"), rows)


def further_figures(name: str, published: Results) -> str:
    """The figures of one of the further commands."""
    results = further.read(RESULTS / f"{name}.json")
    header, *rows = further.lines(results, further.METRICS[name])
    return further.conditions(results, published) + "\n" + table(header, rows)


def queues(path: Path) -> str:
    """The figures of `python -m bench queues`, which has a file of its own."""
    said, races, alone = queue_page.rows(path)
    header = ("case", "worker", "jobs/s", "CPU time of a job, µs", "jobs for each CPU second, the peer's as 1")
    return "\n".join((said, table(header, races), table(("zbroker alone", "measured"), alone)))


def _with_goals(page: ModuleType, all_goals: Goals, goal_title: str, path: Path) -> str:
    """Returns the figures and the goals of a command that has a file of its own. `page` is its module `page`."""
    if not path.exists():
        return "No run has been published.\n"
    results = further.read(path)
    is_whole = all_goals.are_all_measured(results)
    further.refuse_faults(path, page.faults(results) | {"a figure is missing": not is_whole})
    header, *rows = page.medians(results)
    goals = [
        (goal.title, goal.bound, figures.number(value), "yes" if goal.is_met(value) else "**no**")
        for goal, value in all_goals.measured(results)
    ]
    goal_header = (goal_title, "limit", "measured", "met")
    return "\n".join((page.conditions(results), table(header, rows), table(goal_header, goals)))


mqtt = partial(_with_goals, mqtt_page, mqtt_goals.GOALS, "zbroker's goal")
celery = partial(_with_goals, celery_page, celery_goals.GOALS, "zbroker's goal")
views = partial(_with_goals, views_page, views_goals.GOALS, "a view's goal")
sql = partial(_with_goals, sql_page, sql_goals.GOALS, "the port's goal")
years = partial(_with_goals, years_page, years_goals.GOALS, "goal")


def wide(path: Path) -> str:
    """Returns the table of `python -m bench wide`, which has a file of its own."""
    if not path.exists():
        return "No run has been published.\n"
    results = further.read(path)
    further.refuse_faults(path, wide_page.faults(results))
    header, *rows = wide_page.medians(results)
    return wide_page.conditions(results) + "\n" + table(header, rows)


def lan(_published: Results) -> str:
    """Returns all figures of `python -m bench lan`, which has files of its own."""
    results = lan_page.publishable(RESULTS)
    header, *rows = lan_page.details(results)
    return lan_page.conditions(results) + "\n" + table(header, rows)


def growth(_published: Results) -> str:
    """Returns the figures of `python -m bench lan --case growth`, which has a file of its own."""
    results = lan_page.publishable_growth(RESULTS)
    header, *rows = lan_page.growth(results)
    return lan_page.growth_conditions(results) + "\n" + table(header, rows)


def sizing(_published: Results) -> str:
    """Returns the main figures of `python -m bench lan`."""
    header, *rows = lan_page.summary(lan_page.publishable(RESULTS))
    return table(header, rows)


def box(_published: Results) -> str:
    """Returns the memory and the writes of a whole plant, which have a file of their own."""
    results = box_page.publishable(RESULTS / "box.json")
    header, *rows = box_page.memory(results)
    return table(header, rows) + "\n" + box_page.remarks(results)


WRITERS: dict[str, Callable[[Results], str]] = {
    **{writer.__name__: writer for writer in (headline, usual, usual_medians, sealed_reads, sealed)},
    **{writer.__name__: writer for writer in (cluster, cluster_medians)},
    **{writer.__name__: writer for writer in (slower, conditions, medians, clients, lan, growth, sizing, box)},
    "losses": lambda _: table(LOSS_HEADER, losses.rows(RESULTS)),
    "queues": lambda _: queues(RESULTS / "queues.json"),
    "celery": lambda _: celery(RESULTS / "celery.json"),
    "mqtt": lambda _: mqtt(RESULTS / "mqtt.json"),
    "views": lambda _: views(RESULTS / "views.json"),
    "sql": lambda _: sql(RESULTS / "sql.json"),
    "years": lambda _: years(RESULTS / "years.json"),
    "wide": lambda _: wide(RESULTS / "wide.json"),
    **{name: partial(further_figures, name) for name in further.METRICS},
}


def rendered(text: str, results: Results) -> str:
    """A page with its parts written anew."""
    return PART.sub(lambda match: match[1] + WRITERS[match[2]](results) + match[3], text)


def changes() -> Iterator[tuple[Path, str]]:
    """Files that are not as the results say, and how they should be."""
    results = publishable(PUBLISHED)
    wanted = {page: rendered(page.read_text(encoding="utf-8"), results) for page in (*PAGES, *GUIDES)}
    wanted |= {path: chart.svg(results, theme) for theme, path in PICTURES.items()}
    for path, text in wanted.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            yield path, text
