"""The example page in Chromium, while the leader and `zbroker web` are killed."""

import json
import signal
from pathlib import Path

import pytest
from gateways.web.callers import Caller
from operations.console.visitors import HOSTILE, SCREENSHOTS
from support.nginx import running_nginx
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import ClusterProcesses
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.slow, pytest.mark.keyless("a wall display has no key")]

WALL = Path(__file__).parents[3] / "examples/wall"
OVENS = ["oven-1", "oven-2", "Ofen Süd\r\n\r\ndata: 1", *HOSTILE]
WATCH = """
    window.shown = [];
    window.EventSource = class extends EventSource {
        set onmessage(handler) {
            super.onmessage = (event) => {
                handler(event);
                const { key, value } = JSON.parse(event.data);
                const name = [...document.querySelectorAll("span")].find((one) => one.textContent === key);
                shown.push([value.n, name.nextSibling.textContent]);
            };
        }
    };
"""
"""Notes what the page shows after each record."""


def celsius_of(number):
    return HOSTILE[0] if number % len(OVENS) == 4 else 180 + number % 47


@pytest.mark.long
def test_the_wall_shows_every_record_once_through_kills(browser, tmp_path):
    with (
        ClusterProcesses(tmp_path, 3, topics={"fsync": "never"}) as cluster,
        WebProcess(tmp_path, cluster.servers, "--static", WALL) as web,
        Producer(cluster.servers) as producer,
        browser.new_context(viewport={"width": 1280, "height": 600}) as context,
    ):
        sent = []

        def send(count):
            for number in range(len(sent), len(sent) + count):
                value = json.dumps({"n": number, "celsius": celsius_of(number)})
                sent.append(producer.send("ovens", value, OVENS[number % len(OVENS)]))

        def wait_until_shown():
            page.wait_for_function(f"shown.length >= {len(sent)}", timeout=PATIENCE * 1000)

        cluster.admin.create_topic("ovens", 3, 3)
        send(len(OVENS))
        producer.flush()
        page = context.new_page()
        troubles = []
        page.on("pageerror", lambda error: troubles.append(error))
        page.on("dialog", lambda dialog: troubles.append(dialog))
        page.add_init_script(WATCH)
        page.goto(web.url)
        wait_until_shown()
        page.locator(".current").wait_for()

        leader = cluster.leader_of("ovens")
        send(100)
        cluster.kill(leader)
        send(100)
        wait_until_shown()

        send(500)
        web.kill()
        send(100)
        page.get_by_text("Not current").wait_for()
        producer.flush()
        for name in sorted(cluster.nodes.keys() - {leader}):
            cluster.kill(name)
        with page.expect_response(lambda answer: "events" in answer.url, timeout=PATIENCE * 1000) as in_outage:
            web.spawn()
        assert in_outage.value.status == 200
        assert Caller(web.port).get("/health").status == 503
        cluster.start(PATIENCE)
        send(100)
        wait_until_shown()

        assert sorted(page.evaluate("shown")) == [[number, f"{celsius_of(number)} °C"] for number in range(len(sent))]
        assert sorted(page.locator("section span").all_text_contents()) == sorted(OVENS)
        assert page.locator("main img, main script").count() == 0
        assert not troubles
        page.screenshot(path=SCREENSHOTS / "wall.png")
    assert "Traceback" not in web.said(), web.said()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_behind_nginx_the_wall_admits_each_outage_and_recovers(browser, tmp_path):
    with (
        ClusterProcesses(tmp_path, 3, topics={"fsync": "never"}) as cluster,
        WebProcess(tmp_path, cluster.servers, "--behind-proxy", "--open", "--static", WALL) as web,
        running_nginx(tmp_path / "nginx", web.port) as url,
        Producer(cluster.servers) as producer,
        browser.new_context(viewport={"width": 1920, "height": 1080}, locale="en-GB") as context,
    ):

        def show_ovens(count, silent):
            for number in range(count, 0, -1):
                timestamp = now_ms() - (number * 300_000 if number in silent else 0)
                value = json.dumps({"celsius": 170 + number % 97 * 1.2345})
                producer.send("ovens", value, f"oven-{number}", timestamp=timestamp)
            page.get_by_text(f"{count - len(silent)} reporting · {len(silent)} silent").wait_for()
            assert page.locator("span").all_text_contents() == [f"oven-{number + 1}" for number in range(count)]
            assert page.locator("b").first.text_content() == "171.2 °C"
            assert page.evaluate("main.scrollHeight <= main.clientHeight")
            page.screenshot(path=SCREENSHOTS / f"wall-{count}.png")

        def admits():
            page.get_by_text("Not current").wait_for(timeout=15_000)

        def recovers(celsius):
            producer.send("ovens", json.dumps({"celsius": celsius}), "oven-1").result()
            page.locator(".current").get_by_text(f"{celsius} °C").wait_for()

        cluster.admin.create_topic("ovens", 3, 3)
        page = context.new_page()
        page.set_default_timeout(PATIENCE * 1000)
        page.goto(f"{url}/")
        troubles = []
        page.on("pageerror", lambda error: troubles.append(error))
        page.on("framenavigated", lambda frame: troubles.append(frame))
        show_ovens(12, [4, 11])

        with page.expect_response(lambda answer: answer.status == 502):
            web.kill()
            admits()
        web.spawn()
        recovers(301)

        web.process.send_signal(signal.SIGSTOP)
        admits()
        page.screenshot(path=SCREENSHOTS / "wall-not-current.png")
        web.process.send_signal(signal.SIGCONT)
        recovers(302)

        for name in ("node1", "node2"):
            cluster.freeze(name)
        admits()
        assert not Caller(web.port).get("/health").json.get("current")
        for name in ("node1", "node2"):
            cluster.thaw(name)
        recovers(303)

        for name in cluster.nodes:
            cluster.kill(name)
        admits()
        cluster.start(PATIENCE)
        recovers(304)

        show_ovens(1000, range(7, 1000, 83))
        assert not troubles
    assert "Traceback" not in web.said(), web.said()


def test_the_wall_does_not_trust_a_wrong_clock(browser):
    with browser.new_page() as page:
        page.evaluate("() => { window.EventSource = class extends EventTarget { close() {} } }")
        page.set_content((WALL / "index.html").read_text())
        now = now_ms()

        def tile_after(time, **record):
            if record:
                page.evaluate("data => onRecord({ data })", json.dumps({"key": "a", **record}))
            page.evaluate("data => onStatus({ data })", json.dumps({"current": True, "time": time}))
            return page.locator("b").text_content(), page.locator(".silent").count()

        assert tile_after(now, timestamp=2 * now, partition=0, value={"celsius": 1}) == ("1 °C", 1)
        assert tile_after(now_ms(), timestamp=now, partition=1, value={"celsius": 2}) == ("2 °C", 0)
        assert tile_after(now_ms(), timestamp=2 * now, partition=1, value={"celsius": 3}) == ("3 °C", 0)
        assert tile_after(now + 600_000) == ("3 °C", 1)


def test_a_page_of_another_origin_can_neither_read_nor_write(browser, servers, web, static, caller, topic, tmp_path):
    (static / "index.html").write_text("<p>a page")
    attempts = """async ([url, topic]) => {
        await fetch(`${url}/topics/${topic}`, { method: "POST", mode: "no-cors", body: "1" }).catch(() => {});
        const read = await fetch(`${url}/topics/${topic}/records`).then(() => "read", () => "refused");
        const events = new EventSource(`${url}/events?topic=${topic}`);
        const followed = await new Promise((resolve) => {
            events.onopen = () => resolve("followed");
            events.onerror = () => resolve("refused");
        });
        return [read, followed];
    }"""
    other = WebProcess(tmp_path, servers, "--static", static, "--allow-origin", web.url)
    with other, browser.new_page() as page:
        page.goto(other.url)
        assert page.evaluate(attempts, [web.url, topic]) == ["refused", "refused"]
        assert caller.values(topic) == []
        page.goto(web.url)
        assert page.evaluate(attempts, [other.url, topic]) == ["read", "followed"]
        assert caller.values(topic) == [1]
