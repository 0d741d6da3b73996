"""Everyday jobs in a real browser: watching a view, changing and deleting a topic, and reading a plot."""

import contextlib
import re
import subprocess
import sys
import threading

import pytest
from operations.console.stored_views import store_view
from support.bare_worker import BareWorker
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow


def click(person, name):
    person.front.get_by_role("button", name=name, exact=True).click()


def enter(person, setting, value):
    person.page.fill(f"dialog [name={setting}]", value)
    person.page.keyboard.press("Enter")


def keys(person):
    return person.page.locator("[role=rowgroup] .key").all_text_contents()


@contextlib.contextmanager
def selling(producer, topic):
    """Sends four records a second."""

    def sell():
        while not closed.wait(0.25):
            producer.send(topic, '{"sold": 1}').result(PATIENCE)

    closed = threading.Event()
    (thread := threading.Thread(target=sell)).start()
    try:
        yield
    finally:
        closed.set()
        thread.join()


def test_a_view_shows_all_its_rows_in_pages_however_often_one_changes(person, console, servers, admin, producer, topic):
    store_view(servers, admin, view := f"{topic}-shops", topic)
    shops = [f"shop-{number}" for number in range(1, 251)]
    producer.send_many(view, ['{"sold": 1}'] * 3, shops[:3])
    producer.send_many(view, [f'{{"sold": {sold}}}' for sold in range(720)], ["shop-2"] * 720).result(PATIENCE)
    person.visit(console, f"/view?name={view}")
    person.sees(re.compile("^3 rows"), ".coverage")
    person.sees(re.compile(r"shop-1\s*1.*shop-2\s*719.*shop-3\s*1"), "[role=rowgroup]")

    producer.send_many(view, ['{"sold": 2}'] * 250, shops[::-1])
    person.sees("1 to 100 of 250 rows", ".coverage")
    assert keys(person) == shops[:100]
    person.look("view")
    click(person, "Next")
    person.sees("101 to 200 of 250 rows", ".coverage")
    assert keys(person) == shops[100:200]
    click(person, "Last")
    person.sees("201 to 250 of 250 rows", ".coverage")
    for shop in shops[:100]:
        producer.send(view, None, shop)
    person.sees("101 to 150 of 150 rows", ".coverage")
    assert keys(person) == shops[200:]


def test_a_running_view_and_its_group_have_true_figures(person, console, servers, admin, producer, topic):
    view = f"{topic}-total"
    producer.send(topic, '{"sold": 1}').result(PATIENCE)
    command = [sys.executable, "-m", "zbroker", "view", "run", view, f'select sum(sold) as sold from "{topic}"']
    with contextlib.ExitStack() as stack:
        worker = stack.enter_context(subprocess.Popen([*command, "--servers", servers]))
        stack.callback(worker.kill)
        person.visit(console, f"/view?name={view}")
        person.sees("1 row", ".coverage")
        wait_for(lambda: admin.describe_group(view).lag == 0, PATIENCE, "the first commit")
        person.sees(re.compile(r"Lag\s*0"), ".figures")
        sales = stack.enter_context(contextlib.ExitStack())
        sales.enter_context(selling(producer, topic))
        person.sees(re.compile(r"Last known refresh\s*now.*Lag\s*under 30 s"), ".figures")
        person.look("busy-view")
        person.page.goto(f"{console.url}/flow?part=topic:{topic}")
        person.sees(re.compile(rf"{view} view.*1\s*–$"), "[aria-label=Feeds] tbody tr")
        person.follow("Groups")
        person.sees(re.compile(rf"{view}\s*view\s*{topic}\s*–\s*–\s*–\s*under 30 s behind"), "tbody")
        person.follow(view)
        person.sees(re.compile(r"Lag\s*under 30 s.*Belongs to\s*the view"), ".figures")
        assert "No consumer" not in person.page.inner_text("main")
        person.look("view-group")
        click(person, "Delete")
        person.sees(f"stores the SQL and the progress of the view {view}", "dialog .warn")
        person.look("delete-group")

        sales.close()
        worker.terminate()
        worker.wait(PATIENCE)
        before = admin.describe_group(view).lag
        producer.send_many(topic, ['{"sold": 1}'] * 82).result(PATIENCE)
        person.page.goto(f"{console.url}/view?name={view}")
        person.sees(re.compile(rf"Lag\s*{before + 82}\s*records"), ".figures")
        person.sees("stopped", ".notice")


def test_a_change_says_what_it_deletes_and_stops_and_enter_does_not_make_it(person, console, servers, admin, topic):
    store_view(servers, admin, f"{topic}-total", topic)
    before = admin.describe_topic(topic).settings
    with Producer(servers, client_id="till-1") as till:
        till.send_many(topic, [b"1"] * 500).result(PATIENCE)
        person.visit(console, f"/topic?name={topic}")
        click(person, "Change")
        enter(person, "cleanup", "compact")
        person.sees(re.compile(r"records without a key.*stop its writers \(till-1\)"), "dialog [role=alert]")
        person.look("compact")
    person.page.fill("dialog [name=cleanup]", "delete")
    enter(person, "retention", "10s")
    person.sees(f"retention=10s deletes about 500 of the 500 records of {topic}", "dialog .warn")
    person.sees(f"The view {topic}-total stops", "dialog .warn")
    with person.page.expect_response("**/alter-topic"):
        person.page.keyboard.press("Enter")
    person.look("alter")
    assert admin.describe_topic(topic).settings == before
    click(person, "Change anyway")
    person.sees("Changed retention.", ".toast")
    assert admin.describe_topic(topic).settings == before | {"retention": "10s"}

    click(person, "Change")
    enter(person, "retention", "forever")
    person.page.locator("dialog").wait_for(state="detached")
    assert admin.describe_topic(topic).settings == before


def test_enter_in_the_key_sends_no_empty_value(person, console, admin, topic):
    person.visit(console, f"/topic?name={topic}")
    click(person, "Produce")
    enter(person, "key", "oven-1")
    assert person.page.evaluate("document.activeElement.name") == "value"
    person.page.select_option("dialog [name='value as']", "empty")
    click(person, "Send")
    person.sees("at offset 0", ".toast")
    assert sum(admin.offsets(topic).values()) == 1


def test_more_partitions_for_keys_need_a_second_step(person, console, admin, producer, topic):
    producer.send(topic, b"1", key="oven-1").result(PATIENCE)
    before = len(admin.describe_topic(topic).partitions)
    person.visit(console, f"/topic?name={topic}")
    click(person, "Change")
    enter(person, "partitions", "9")
    person.sees("most keys move to another partition", "dialog .warn")
    assert len(admin.describe_topic(topic).partitions) == before
    click(person, "Change anyway")
    person.sees("Changed partitions.", ".toast")


def test_deleting_a_topic_counts_its_records_and_its_queues_jobs(person, console, servers, admin, producer, topic):
    admin.declare_queue(topic, topic)
    producer.send_many(topic, [b"1", b"2"]).result(PATIENCE)
    with BareWorker(servers, topic) as worker:
        worker.settle(reject=worker.take(2))
    producer.send_many(topic, [b"3", b"4", b"5"]).result(PATIENCE)
    wait_for(lambda: admin.describe_queue(topic).waiting == 3, PATIENCE, "the new jobs")
    person.visit(console, f"/topic?name={topic}")
    click(person, "Delete")
    person.sees(f"This deletes topic {topic} with 5 records", "dialog")
    person.sees(f"The queue {topic} loses 3 waiting jobs, 2 dead jobs", "dialog .warn")
    person.look("delete-topic")


def test_hidden_lines_stay_hidden_in_a_zoom(person, console, producer, topic):
    for second in range(10):
        for oven in "abc":
            producer.send(topic, f'{{"celsius": {second}}}', oven, timestamp=1_700_000_000_000 + 1000 * second)
    producer.flush()
    page = person.page
    person.visit(console, f"/topic?name={topic}&tab=plot")
    person.sees("30 records plotted")
    for oven in "ab":
        page.get_by_role("checkbox", name=oven, exact=True).uncheck()
    page.locator(".u-over").scroll_into_view_if_needed()
    box = page.locator(".u-over").bounding_box()
    page.mouse.move(box["x"] + 0.28 * box["width"], box["y"] + 50)
    page.mouse.down()
    page.mouse.move(box["x"] + 0.72 * box["width"], box["y"] + 50, steps=3)
    page.mouse.up()
    person.sees("12 records plotted")
    assert [one.is_checked() for one in page.locator(".lines input").all()] == [False, False, True]


def test_a_field_whose_newest_values_are_no_numbers_can_be_plotted(person, console, producer, topic):
    values = ['{"fan": 1, "celsius": 21.5}'] * 7 + ['{"fan": 1, "celsius": "n/a"}'] * 60
    producer.send_many(topic, values).result(PATIENCE)
    person.visit(console, f"/topic?name={topic}&tab=plot")
    person.sees("67 records plotted")
    person.page.get_by_role("combobox", name="Field").first.select_option("celsius")
    person.sees("7 records plotted · 60 without a number in celsius")


def test_a_users_backticks_stay_in_a_finding(person, console, admin, producer, topic):
    admin.set_schema(topic, {"properties": {"a`b`c": {"type": "number"}}}, mode="warn")
    producer.send(topic, '{"a`b`c": "hot"}').result(PATIENCE)
    person.visit(console, "/cluster")
    person.sees("a`b`c", "[aria-label=Health]")
    person.follow("Flow")
    person.sees("a`b`c", "[aria-label='Needs a look']")
