"""Columns, the filter, the plot and the clients in a real browser, with markup wherever a user can put text."""

import json
import math
import os
import re
import threading
import time
from datetime import datetime

import pytest
from operations.console.visitors import CUT_OFF, HOSTILE, SCREENSHOTS
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.streams import App, count, tumbling
from zbroker.testing.console import ConsoleProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

IMAGE, SCRIPT = HOSTILE
PAINTED = """() => {
    const canvas = document.querySelector(".chart canvas");
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    const rows = [];
    for (let at = 0; at < data.length; at += 4) {
        const channels = data.slice(at, at + 3);
        if (data[at + 3] > 99 && Math.max(...channels) - Math.min(...channels) > 90) rows.push(at / 4 / canvas.width);
    }
    return [rows[0] / canvas.height, rows.length];
}"""
SPANS = """(names) => names.map((name) => {
    const label = [...document.querySelectorAll(".lines label")].find((one) => one.textContent.trim() === name);
    const color = getComputedStyle(label.querySelector("input")).accentColor.match(/[0-9]+/g).map(Number);
    const canvas = document.querySelector(".chart canvas");
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    const columns = new Set();
    for (let at = 0; at < data.length; at += 4) {
        if (color.every((one, channel) => Math.abs(data[at + channel] - one) < 9)) columns.add((at / 4) % canvas.width);
    }
    return [...columns].sort((a, b) => a - b).filter((x, at, all) => !(x - all[at - 1] < canvas.width / 20)).length;
})"""


@pytest.fixture(scope="module")
def plant(lab, tmp_path_factory):
    """Ovens that have reported for 50 minutes, one of which has stopped, and an app that has set records aside."""
    for name in ("ovens", "counts", "bad-readings", "late-readings", "camera"):
        lab.admin.create_topic(name, fsync="never")
    keys = {name: lab.folder / f"{name}.key" for name in ("hall-north", "hall-south", "camera")}
    lab.admin.add_user("hall-north", keys["hall-north"], write="ovens")
    lab.admin.add_user("hall-south", keys["hall-south"], write="ovens")
    lab.admin.add_user("camera", keys["camera"], write="camera", rate="20KiB/s")
    start = int(time.time() * 1000) - 3_000_000
    with Producer(lab.servers, key=keys["hall-north"], client_id=IMAGE) as producer:
        for second in range(0, 3000, 2):
            for number, key in enumerate(("oven-1", "oven-2", "oven-3", IMAGE)):
                if (key, second > 2000) == ("oven-3", True) or (key == "oven-2" and 900 < second < 1200):
                    continue
                celsius = 60 + 7 * number + 5 * math.sin(second / 170 + number) + (second * 7919 % 13) / 13
                celsius = 131.5 if (key, second) == ("oven-1", 1500) else round(celsius, 1)
                at = start + 1000 * second
                value = {"sensor": key, "celsius": celsius, "measured_at": at, IMAGE: number, "door": {"note": SCRIPT}}
                producer.send("ovens", json.dumps(value), key, timestamp=at)
        producer.send("ovens", "no JSON", "oven-1", timestamp=start + 2_999_000)
        producer.send("ovens", '{"sensor": "oven-2"}', "oven-2", timestamp=start + 1_000_000)
    folder = tmp_path_factory.mktemp("plant")
    app = App("climate", lab.servers, key=lab.key, on_error="bad-readings", late="late-readings", state_dir=folder)
    app.stream("ovens").window(tumbling("10m")).aggregate(n=count()).to("counts")
    app.run(until_end=True)
    with ConsoleProcess(folder, lab.servers, "--key", str(lab.key), "--timeout", "30") as console:
        yield console, keys
    assert "Traceback" not in console.said()


LOOKS = [(1360, "light"), (1360, "dark"), (360, "light"), (360, "dark")]


@pytest.mark.parametrize(
    ("width", "scheme"), [(None, None), *(pytest.param(*look, marks=pytest.mark.soak) for look in LOOKS)]
)
@pytest.mark.long
def test_a_walk_through_the_data(person, lab, plant, width, scheme):
    (console, keys), page = plant, person.page

    def look(name):
        assert page.locator("main img, main script").count() == 0
        assert not page.evaluate(CUT_OFF), name
        if width:
            page.screenshot(path=SCREENSHOTS / f"{width}-{scheme}-{name}.png", animations="disabled")

    if width:
        page.set_viewport_size({"width": width, "height": 1300 if width == 360 else 950})
        page.emulate_media(color_scheme=scheme)
    page.goto(console.link())
    person.sees("Stream app climate1 late record in late-readings1 failed record in bad-readings", ".set-aside")
    look("set-aside")
    person.follow("bad-readings")
    person.sees("no JSON", "[role=rowgroup]")
    person.follow("Groups")
    person.sees("1 late record in late-readings", "[aria-label='Stream app climate']")
    look("app")

    page.goto(f"{console.url}/topic?name=ovens")
    person.sees(f"sensorcelsiusmeasured_at{IMAGE}door.note", ".titles")
    person.sees(SCRIPT, "[role=rowgroup]")
    look("columns")
    person.type("Filter", f"sensor = {IMAGE}\n")
    person.sees("found `<` at character 10", "[role=alert]")
    person.type("Filter", 'celsius > 90 and sensor = "oven-1"\n')
    person.sees("1 matching record", ".coverage")
    stamp, measured = page.locator("[role=rowgroup] time").all_text_contents()
    assert measured == stamp
    person.type("Filter", f'measured_at = "{stamp}" and `{IMAGE}` = 3\n')
    person.sees(IMAGE, "[role=rowgroup] .key")
    assert (page.locator("[role=rowgroup] .record").count(), "%2B05%3A30" in page.url) == (1, True)
    look("filter")
    person.type("Filter", 'measured_at < "2001-01-01"\n')
    page.wait_for_url(re.compile("2001-01-01(\\+|%20)00%3A00%2B05%3A30"))

    page.goto(f"{console.url}/topic?name=ovens")
    person.follow("Plot" if width == 360 else "celsius")
    person.sees(re.compile(r"^[\d,]+ records plotted · 2 without a number in celsius"), ".coverage")
    person.sees(re.compile(r"oven-1[\d.]+131\.5"), ".lines")
    person.sees(IMAGE, ".lines")
    highest, pixels = page.evaluate(PAINTED)
    assert (highest < 0.1, pixels > 500) == (True, True)
    assert page.evaluate(SPANS, ["oven-1", "oven-2", "oven-3"]) == [1, 2, 1]  # oven-2 has a pause
    page.locator(".u-over").scroll_into_view_if_needed()
    box = page.locator(".u-over").bounding_box()
    share = 1 - (time.time() - datetime.fromisoformat(f"{stamp}+05:30").timestamp()) / 3600
    x, y = box["x"] + share * box["width"], box["y"] + 12
    page.mouse.move(x, y)
    person.sees(f"131.5 oven-1{stamp}", ".tip")
    look("plot")
    page.mouse.move(x - 20, y + 60)
    page.mouse.down()
    page.mouse.move(x + 20, y + 60, steps=3)
    page.mouse.up()
    page.wait_for_url(re.compile(r"period=\d+-\d+"))
    person.sees(re.compile(r"^[\d,]+ records plotted$"), ".coverage")
    look("zoom")
    person.follow("131.5")
    person.sees(stamp, "[role=rowgroup] .record")
    page.goto(f"{console.url}/topic?name=ovens&tab=plot&period=8h")
    person.sees("records plotted", ".coverage")
    page.get_by_role("combobox", name="Field").select_option(IMAGE)
    person.sees(re.compile(f"{re.escape(IMAGE)}333"), ".lines")
    look("field")

    stop = threading.Event()

    def flood():
        with Producer(lab.servers, key=keys["camera"], client_id="gate-camera") as camera:
            while not stop.is_set():
                camera.send("camera", os.urandom(10_000)).result(PATIENCE)

    (thread := threading.Thread(target=flood)).start()
    try:
        page.goto(f"{console.url}/clients?silent=10")
        person.sees(re.compile(r"camera\s*now.*20KiB/s\s*writing is slowed"), "[aria-label=Users]")
        person.sees(re.compile(r"hall-south\s*not in the last \d+ \w+ silent"), "[aria-label=Users]")
        person.sees(re.compile(rf"{re.escape(IMAGE)}\d+ \w+ ago silent.*?gone"), "section[aria-label=Clients]")
        look("clients")
    finally:
        stop.set()
        thread.join()


@pytest.mark.long
def test_a_plot_grows_live_and_takes_any_number(person, console, producer, topic):
    person.page.goto(console.link().replace("/#", f"/topic?name={topic}&tab=plot#"))
    person.sees("The plot begins when there are some")
    rows = {"0": "no key0000", "9.9e37": "no key04.95e+379.9e+37", "-1e299": "no key-1e+299-3.33e+2989.9e+37"}
    for value, shown in rows.items():
        producer.send(topic, value)
        person.sees(shown, ".lines")
        assert person.page.evaluate(PAINTED)[1] > 0
