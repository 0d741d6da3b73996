"""README and docs say what the results say, and no figure that is not in them."""

from __future__ import annotations

import json
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.harness.results import Results
from bench.peers.base import Client
from bench.peers.fleet import devices
from bench.report import chart, figures, further, losses, pages
from bench.scenarios import fleet

FIGURE = re.compile(
    r"\d[\d.,]*\s*(?:k|M|thousand|million)?\s*(?:records/s|records a second|MiB/s|MB/s|ns a record|µs a batch|ms at)"
)


@pytest.fixture
def results() -> Results:
    return Results.read(pages.PUBLISHED)


def test_pages_and_pictures_are_as_the_files_say() -> None:
    assert [str(path.name) for path, _ in pages.changes()] == [], "python -m bench.report writes them"


@pytest.mark.parametrize("page", [*pages.PAGES, pages.ROOT / "bench" / "README.md"], ids=lambda page: page.name)
def test_no_figure_is_typed_by_hand(page: Path) -> None:
    by_hand = pages.PART.sub("", page.read_text(encoding="utf-8"))
    assert FIGURE.findall(by_hand) == []


def test_a_page_that_says_something_else_is_noticed(results: Results) -> None:
    text = "<!-- measured: medians -->\n| 100,000,000 records/s |\n<!-- end -->"
    assert pages.rendered(text, results) != text
    assert FIGURE.findall("it takes 1.2 M records/s")


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(quick=True), "--quick"),
        (lambda results: results.head.update(seconds=2), "less than 10 s"),
        (lambda results: results.head.update(keys=True), "--keys"),
        (lambda results: results.head.update(commit=None), "differed from their commit"),
        (lambda results: results.head["versions"].pop("kafka"), "a peer is missing"),
        (lambda results: results.fail("nats", "produce", "", "a record was lost"), "failed"),
        (lambda results: results.rows.clear(), "a figure is missing"),
        (lambda results: results.rows[0].values.pop(), "fewer than 3 runs"),
    ],
)
def test_what_was_not_measured_by_the_method_is_not_published(results, tmp_path, spoil, reason) -> None:
    spoil(results)
    results.write(tmp_path / "spoilt.json")
    with pytest.raises(SystemExit, match=reason):
        pages.publishable(tmp_path / "spoilt.json")


def test_taking_longer_to_create_topics_is_a_loss(results: Results) -> None:
    topics = figures.TOPICS
    for row in results.of(*topics.case, topics.metric):
        row.values = [{"zbroker": 5.0, "kafka": 2.0}.get(row.system, 10.0)] * 3
    assert f"| {topics.title} | Kafka (2.5) |" in pages.slower(results)


def test_a_loss_is_against_the_best_client_of_each_peer() -> None:
    found = Results()
    for system, client, value in ("zbroker", "a", 6), ("kafka", "a", 2), ("kafka", "b", 12), ("nats", "a", 6):
        for metric in "records/s", "ms":
            found.add("send", "case", system, Client(client, (), frozenset()), metric, value)
    lost = [(row.metric, leaders) for row, leaders in losses.losses_in(found, further.SYSTEMS)]
    assert lost == [("records/s", "Kafka (2.0)"), ("ms", "Kafka (3.0)")]


def test_a_loss_of_the_gateway_is_against_the_same_client() -> None:
    found = Results()
    for system, client, value in ("gateway", "a", 6), ("gateway", "b", 4), ("kafka", "a", 2), ("kafka", "b", 12):
        found.add("gateway", "case", system, Client(client, (), frozenset()), "records/s", value)
    lost = [(row.client, leaders) for row, leaders in losses.losses_in(found, further.SYSTEMS)]
    assert lost == [("b", "Kafka (3.0)")]


def test_each_loss_has_its_own_title() -> None:
    titles = [title for title, _ in losses.rows(pages.RESULTS)]
    assert len(set(titles)) == len(titles)


def test_the_losses_include_those_of_the_other_commands() -> None:
    assert {"MQTT", "Queues", "Kafka's clients"} <= {title.split(",")[0] for title, _ in losses.rows(pages.RESULTS)}


def test_the_fleet_is_in_table_and_picture_and_a_busy_generator_is_owned_up_to(results: Results) -> None:
    results.rows = [row for row in results.rows if row.scenario not in ("fleet", "create_topics")]
    assert "a figure is missing" in figures.objections(results)
    for system, value, busy in [("zbroker", 10, 0.3), ("redis", 20, 0.95)] * 3:
        for figure in (figures.TOPICS, *figures.FLEET):
            results.add(*figure.case, system, devices(system), figure.metric, value)
        for name in fleet.NAMES:
            results.add("fleet", name, system, devices(system), fleet.GENERATOR, busy)
    assert figures.objections(results) == []
    row = "| Fleet, 200 devices, records/s | **10** (10 to 10) |  |  |  | at least **20** (20 to 20) |"
    assert row in pages.medians(results)
    assert "| Fleet, 200 devices | Redis Streams (2.0) |" in pages.slower(results)
    assert "CPU time" not in pages.slower(results)
    assert "Fleet, three nodes, fsync always: Redis Streams 20, zbroker 10" in chart.svg(results, "light")


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda results: results.head.update(commit=None), "uncommitted"),
        (lambda results: results.head.update(runs=2), "fewer than 3 runs"),
        (lambda results: results.fail("kafka", "gateway", "", "a record was lost"), "failed"),
    ],
)
def test_further_figures_are_whole_and_of_a_commit(tmp_path, spoil, reason) -> None:
    other = further.read(pages.RESULTS / "gateway.json")
    spoil(other)
    other.write(tmp_path / "spoilt.json")
    with pytest.raises(SystemExit, match=reason):
        further.read(tmp_path / "spoilt.json")


def test_further_figures_of_another_commit_name_it(results) -> None:
    other = further.read(pages.RESULTS / "gateway.json")
    other.head["commit"] = results.head["commit"]
    assert "on the same commit" in further.conditions(other, results)
    other.head["commit"] = "abc1234"
    assert "on commit `abc1234`" in further.conditions(other, results)


@pytest.mark.parametrize("theme", chart.THEMES)
def test_the_picture_has_a_bar_for_each_figure(results: Results, theme: str) -> None:
    picture = ElementTree.fromstring(chart.svg(results, theme))
    space = "{http://www.w3.org/2000/svg}"
    bars = [bar for panel in chart.shown_figures() for bar in chart.bars_of(results, panel)]
    assert len(picture.findall(f"{space}rect")) == len(bars) > 0
    texts = [element.text for element in picture.findall(f"{space}text")]
    assert all(chart.value_of(bar) in texts for bar in bars)


def test_every_committed_result_says_what_it_was_measured_on() -> None:
    for path in sorted(pages.RESULTS.glob("*.json")):
        head = json.loads(path.read_text(encoding="utf-8"))["head"]
        assert {"command", "date", "machine", "versions", "runs"} <= set(head), path
        assert {"cores", "cpu", "python", "load_before"} <= set(head["machine"]), path
