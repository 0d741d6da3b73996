"""An open page in a real browser, while records are erased or expire, and while a view loses its input."""

from __future__ import annotations

import re

import pytest
from operations.console.stored_views import store_view
from support.patience import PATIENCE

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.protocol.messages import ViewOutline

pytestmark = pytest.mark.slow


@pytest.fixture
def meters(producer, topic):
    for key, kwh in [("ada", 11), ("bob", 5000), ("cyd", 33)]:
        producer.send(topic, f'{{"kwh": {kwh}}}', key).result(PATIENCE)
    return topic


def shows_only(person, where, texts):
    from playwright.sync_api import expect

    expect(person.page.locator(where)).to_have_text(texts, timeout=PATIENCE * 1000)


def test_records_and_an_open_record_follow(person, console, admin, producer, meters):
    person.visit(console, f"/topic?name={meters}")
    shows_only(person, ".record .key", ["cyd", "bob", "ada"])
    admin.erase_records(meters, keys=["bob"])
    shows_only(person, ".record .key", ["cyd", "ada"])
    producer.send(meters, '{"kwh": 44}', "dan").result(PATIENCE)
    shows_only(person, ".record .key", ["dan", "cyd", "ada"])

    person.press("Open partition 0, offset 2")
    person.sees('"kwh": 33', "dialog")
    admin.erase_records(meters, keys=["cyd"])
    person.sees("no record at offset 2", "dialog")
    shows_only(person, "dialog pre", [])
    shows_only(person, ".record .key", ["dan", "ada"])
    person.escape()
    person.sees("Paused", ".live")

    admin.delete_records(meters, 0, 1)
    shows_only(person, ".record .key", ["dan"])
    person.sees("read 3 of 3 offsets", ".coverage")
    # The browser logs the refusal of the erased record.
    person.errors[:] = [one for one in person.errors if "status of 400" not in str(one)]


def test_a_plot_follows(person, console, admin, meters):
    person.visit(console, f"/topic?name={meters}&tab=plot&period=all")
    shows_only(person, ".lines bdi", ["ada", "bob", "cyd"])
    admin.erase_records(meters, keys=["bob"])
    shows_only(person, ".lines bdi", ["ada", "cyd"])
    admin.delete_records(meters, 0, 1)
    shows_only(person, ".lines bdi", ["cyd"])
    person.sees("1 record plotted", ".coverage")


def test_counts_say_up_to_while_they_include_erased_records(person, console, admin, producer, meters):
    row = f"tr:has-text('{meters}')"
    admin.reset_group(meters, "earliest", [meters])
    admin.erase_records(meters, keys=["bob"])
    person.visit(console, "/groups")
    person.sees("up to 3", row)
    person.follow("Topics")
    person.sees("up to 3", row)
    producer.send(meters, "{}").result(PATIENCE)
    admin.delete_records(meters, 0, 3)
    shows_only(person, f"{row} td:nth-child(4)", ["1"])


def test_a_view_keeps_its_page_and_its_rows_without_its_input(person, console, servers, admin, producer, topic):
    store_view(servers, admin, view := f"{topic}-total", topic, "stopped")
    with BatchClient(servers, PATIENCE) as client:
        client.set_view_outline(find_topic(client, view), ViewOutline((topic,), (("n", "DOUBLE"),)))
    producer.send(view, '{"n": 7}', "all").result(PATIENCE)
    admin.delete_topic(topic)
    person.visit(console, f"/view?name={view}")
    person.sees(f"{topic} deleted", ".figures")
    shows_only(person, ".record .key", ["all"])
    person.follow("Flow")
    person.sees(re.compile(rf"{topic} topic.*missing"), "[aria-label='Needs a look']")
