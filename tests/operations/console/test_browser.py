"""A short visit in a real browser. The long ones are in `test_walk.py`."""

from __future__ import annotations

import re

import pytest
from operations.console.visitors import HOSTILE, Person
from support.patience import PATIENCE
from support.protobuf import OVENS

from zbroker import Admin, Consumer, Producer
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow


def test_a_visit_shows_live_records_exactly_and_runs_none_of_them(
    person: Person, console: ConsoleProcess, servers: str, admin: Admin, producer: Producer, topic: str
) -> None:
    page, markup = person.page, "".join(HOSTILE)
    page.goto(console.link())
    person.sees("node1", ".node")
    person.sees(f"topic {topic} was created", ".events")
    assert "token" not in page.url

    page.goto(f"{console.url}/topic?name={topic}")
    person.sees("There are no records here")
    producer.send(topic, None, b"", timestamp=1_700_000_000_123)
    person.sees(re.compile(r"2023-11-15 03:43:20.123 \d+ years ago\s*empty\s*null: tombstone"))
    person.press("Local time")
    person.sees("2023-11-14 22:13:20.123")
    headers = [(markup, markup.encode()), ("a", None), ("b", b"")]
    producer.send(topic, f'{{"id":9007199254740993,"text":"{markup}"}}', markup, headers=headers)
    person.press("Open partition 0, offset 1")
    person.sees(f'"id": 9007199254740993, "text": "{markup}"', "dialog")
    person.sees(f"{markup}{markup}anullbempty", "dialog tbody")
    assert page.locator("main img, main script").count() == 0

    page.goto(f"{console.url}/topic?name={markup}")
    person.sees(markup, "[role=alert]")

    group = f"../Zürich 🙂?a=1&b#%2F+{markup}"
    with Consumer(servers, topic, group=group, start="earliest", client_id=markup) as consumer:
        wait_for(lambda: consumer.poll(0.1), PATIENCE)
        consumer.commit()
        person.follow("Groups")
        person.follow(group)
        person.sees(markup, "[aria-label=Members]")
        assert page.locator("main img, main script").count() == 0
    person.press("Delete")
    person.press("Delete for good")
    person.sees("The group was deleted")
    assert group not in [one.name for one in admin.groups()]


def test_a_schema_is_shown_and_names_columns_and_axes(
    person: Person, console: ConsoleProcess, admin: Admin, producer: Producer, topic: str
) -> None:
    page = person.page
    title = "<img src=x>Oven"
    celsius = {"type": "number", "title": title, "unit": "°C", "maximum": 8944500102198304826}
    admin.set_schema(topic, {"properties": {"celsius": celsius}})
    producer.send_many(topic, [b'{"celsius": 21.5}', b'{"celsius": 22}']).result(PATIENCE)
    page.goto(console.link())
    person.sees("node1", ".node")
    page.goto(f"{console.url}/topic?name={topic}")
    person.sees(f"{title} (°C)", ".titles")
    assert page.locator("main img").count() == 0
    person.follow("Plot")
    page.get_by_role("img", name=f"{title} (°C) over time").wait_for()
    person.follow("Schema")
    person.sees("8944500102198304826", "pre")
    person.sees('"unit": "°C"', "pre")
    admin.set_schema(topic, OVENS, encoding="protobuf", message="plant.Oven", force=True)
    person.sees("Values are the Protobuf message plant.Oven", "p")
    person.sees('"cycles"', "pre")


def test_a_plots_lines_have_their_means_and_keep_their_colours(
    person: Person, console: ConsoleProcess, producer: Producer, topic: str
) -> None:
    def colours(query: str, count: int) -> list[str]:
        person.page.goto(f"{console.url}/topic?name={topic}&tab=plot&period=all{query}")
        boxes = person.page.locator(".lines input")
        boxes.nth(count - 1).wait_for()
        return boxes.evaluate_all("boxes => boxes.map(box => box.style.accentColor)")

    for key, celsius in [("b", 200), ("c", 10), ("c", 10), ("c", 11)]:
        producer.send(topic, f'{{"celsius": {celsius}}}', key).result()
    person.page.goto(console.link())
    person.sees("node1", ".node")
    b, c = colours("", 2)
    assert person.page.locator(".lines tbody tr").nth(1).locator("td").all_inner_texts()[1:4] == ["10", "10.333", "11"]
    assert colours("&key=c", 1) == [c]
    producer.send(topic, '{"celsius": 5}', "a").result()
    a, *others = colours("", 3)
    assert others == [b, c]
    assert len({a, b, c}) == 3
