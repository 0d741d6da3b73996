"""The console's page "Flow" shows the whole plant in Chromium. The screenshots are kept in `screenshots/`."""

from __future__ import annotations

import signal

import pytest
from operations.console.visitors import CUT_OFF, SCREENSHOTS, Person
from plant.outcomes import Round
from plant.quiet import log_lines, noise, shared_console
from support.patience import PATIENCE
from support.tools import need_browser

from zbroker.testing.console import ConsoleProcess, chromium
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.slow, pytest.mark.timeout(600)]

BOXES = """parts => parts.map(one => ({
    kind: one.classList[1], name: one.querySelector("b").textContent, text: one.textContent,
    ...one.getBoundingClientRect().toJSON(), place: [one.offsetLeft, one.offsetTop],
}))"""


@pytest.fixture
def nodes():
    return 1


def overlap(a, b):
    return a["left"] < b["right"] and b["left"] < a["right"] and a["top"] < b["bottom"] and b["top"] < a["bottom"]


def test_every_kind_of_part_is_drawn_and_only_stopped_parts_are_marked(plant):
    need_browser()
    plant.open()
    at_start = log_lines(plant)
    with (
        shared_console(plant),
        ConsoleProcess(plant.folder, plant.servers, "--key", str(plant.key)) as console,
        chromium() as browser,
    ):
        person = Person(browser.new_page(viewport={"width": 1360, "height": 2200}))
        page = person.page

        def boxes():
            return page.locator(".part").evaluate_all(BOXES)

        def marked():
            return {(box["kind"], box["name"]) for box in boxes() if "stopped" in box["text"]}

        page.goto(console.link().replace("/#", "/flow#"))
        person.sees("app", ".part.app")
        before = boxes()
        page.screenshot(path=SCREENSHOTS / "flow-of-the-plant-light.png")
        assert {box["kind"] for box in before} == {"writer", "topic", "app", "view", "bridge", "group", "queue"}
        assert not [(a["name"], b["name"]) for a in before for b in before if a is not b and overlap(a, b)]
        assert not [box["name"] for box in before if box["name"].startswith("_")]
        assert not page.evaluate(CUT_OFF)
        assert not marked()
        assert [box["name"] for box in before if box["kind"] != "topic" and "notify" in box["name"]] == ["notify"]
        for _ in range(2):
            plant.run(Round.MEANWHILE)
        assert noise(log_lines(plant), at_start) == []

        for part in plant.parts:
            if part.name in ("app", "view", "sql", "worker"):
                part.send_signal(signal.SIGTERM)
                part.wait()
        expected = {("app", "app"), ("view", "view.out"), ("group", "sql")}
        wait_for(lambda: marked() == expected, PATIENCE, "the stopped parts to be marked")
        assert [box["place"] for box in boxes()] == [box["place"] for box in before]
        page.emulate_media(color_scheme="dark")
        page.screenshot(path=SCREENSHOTS / "flow-of-the-plant-dark.png")
        assert not person.errors
