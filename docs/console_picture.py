"""Makes the console's pictures for the README and the docs: `python docs/console_picture.py [mesh] [data] [flow]`.

For `mesh`, three real nodes get traffic for a minute, and the controller is killed; the machine has to be idle.
Needs the extras `web`, `browser`, `query` and `sql`, Chromium, and the font Inter.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import zmq
from playwright.sync_api import FloatRect, Page

from zbroker import Producer
from zbroker.testing.console import ConsoleProcess, chromium
from zbroker.testing.nodes import ClusterProcesses, free_ports, set_test_key

TOPICS = {"clicks": (12, 2400), "orders": (9, 180), "payments": (6, 150), "sensors": (9, 900)}
"""Partitions, and records per second."""

ABOVE_THE_END = "main => ({x: 0, y: 0, width: innerWidth, height: main.getBoundingClientRect().bottom - 8})"
SCRAP_SQL = "select _key as press, count(*) as parts from scrap group by all"
OVENS_SQL = "select _key as oven, count(*) as readings, max(celsius) as peak from readings group by all"
SCRAP_APP = """
from zbroker.streams import App

app = App("quality")
app.stream("strokes").filter(lambda stroke: stroke["force"] > 80).to("scrap")
app.stream("strokes").alarm("force", above=99).to("alarms")
"""


@contextlib.contextmanager
def traffic(cluster: ClusterProcesses) -> Iterator[None]:
    """Creates the topics, and produces to them at rates that swell and ebb."""
    for name, (partitions, _) in TOPICS.items():
        cluster.admin.create_topic(name, partitions, fsync="never")
    stop, numbers = threading.Event(), itertools.count(9_007_199_254_740_993)

    def value() -> str:
        state = random.choice(["paid", "packed", "shipped"])
        return json.dumps({"order": next(numbers), "total": random.randrange(20000) / 100, "state": state})

    def produce() -> None:
        with Producer(cluster.servers) as producer:
            while not stop.wait(0.1):
                for phase, (name, (_, rate)) in enumerate(TOPICS.items()):
                    for _ in range(int(rate / 10 * (1 + 0.25 * math.sin(time.monotonic() / 3 + phase)))):
                        producer.send(name, value(), f"store-{random.randrange(99)}", headers=[("unit", b"EUR")])

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def fill_ovens(cluster: ClusterProcesses) -> None:
    """An hour of readings, with one peak, and one oven that has gone silent."""
    cluster.admin.create_topic("ovens", 2, fsync="never")
    start = int(time.time()) - 3600
    with Producer(cluster.servers) as producer:
        for second, oven in itertools.product(range(3600), range(1, 5)):
            celsius = 56 + 8 * oven + 4 * math.sin(second / 190 + oven) + random.gauss(0, 0.3)
            celsius, at = round(112.5 if (second, oven) == (1400, 2) else celsius, 1), (start + second) * 1000
            value = {"sensor": f"oven-{oven}", "celsius": celsius, "batch": 4100 + second // 600, "measured_at": at}
            if oven != 3 or second < 2500:
                producer.send("ovens", json.dumps(value | {"door": {"open": False}}), f"oven-{oven}", timestamp=at)


@contextlib.contextmanager
def plant(folder: Path, cluster: ClusterProcesses) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Runs presses, ovens, scanners, 200 meters, and the programs that read them. Yields the programs by name."""
    meters = [f"meter.{number:03}" for number in range(200)]
    for name in ("strokes", "scrap", "alarms", "readings", "pallets", *meters):
        cluster.admin.create_topic(name, 1, fsync="never")
    cluster.admin.declare_queue("rework", "scrap")
    (folder / "quality.py").write_text(SCRAP_APP)
    presses = f"tcp://127.0.0.1:{free_ports(1)}"
    commands = {
        "presses": ["bridge", f"sub:{presses}", "topic:strokes"],
        "quality": ["app", "run", "quality.py"],
        "wall": ["view", "run", "wall", SCRAP_SQL, "--from", "-8h"],
        "rework": ["work", "--queue", "rework", "--", "true"],
        "notify": ["notify", "--topic", "alarms", "--group", "notify", "syslog://"],
        "peaks": ["view", "run", "peaks", OVENS_SQL, "--from", "-8h"],
        "history": ["bridge", "topic:readings", "sql:sqlite:///ovens.db", "--table", "readings", "--group", "history"],
        "shipping": ["consume", "pallets", "--group", "shipping"],
        "billing": ["bridge", "topic:meter.*", "sql:sqlite:///plant.db", "--table", "meters", "--group", "billing"],
    }
    variables = os.environ | {"ZBROKER_SERVERS": cluster.servers, "ZBROKER_STATE_DIR": str(folder / "state")}
    stop = threading.Event()

    def produce() -> None:
        with (
            Producer(cluster.servers, client_id="meter-gateway", serializer="json") as producer,
            Producer(cluster.servers, client_id="ovens", serializer="json") as ovens,
            Producer(cluster.servers, client_id="scanners", serializer="json") as scanners,
            zmq.Context() as context,
            context.socket(zmq.PUB) as press,
        ):
            press.bind(presses)
            for meter in itertools.cycle(meters):
                if stop.wait(0.04):
                    return
                producer.send(meter, {"kwh": random.randrange(900)})
                for oven in range(3):
                    ovens.send("readings", {"celsius": round(random.gauss(180, 4), 1)}, f"oven-{oven}")
                if random.random() < 0.2:
                    scanners.send("pallets", {"gate": random.randrange(4)})
                press.send_multipart([b"press-%d" % random.randrange(4), b'{"force": %d}' % random.gauss(62, 14)])

    with contextlib.ExitStack() as stack:
        programs = {}
        for name, words in commands.items():
            command = [sys.executable, "-m", "zbroker", *words]
            own = variables | {"ZBROKER_SERVICE": name}
            programs[name] = stack.enter_context(
                subprocess.Popen(command, cwd=folder, env=own, stdout=subprocess.DEVNULL)
            )
            stack.callback(programs[name].kill)
        thread = threading.Thread(target=produce)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield programs


def save(page: Page, name: str, scale: Literal["css", "device"] = "device", *, is_cropped: bool = False) -> None:
    """Saves the window in both colour schemes. `is_cropped` leaves out the empty room below the page."""
    clip: FloatRect | None = None
    if is_cropped:
        clip = page.locator("main").evaluate(ABOVE_THE_END)
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.wait_for_timeout(500)  # a plot is drawn again
        page.screenshot(path=Path(__file__).with_name(f"{name}-{scheme}.png"), scale=scale, clip=clip)


def mesh(folder: Path, page: Page) -> None:
    with ClusterProcesses(folder) as cluster, traffic(cluster), ConsoleProcess(folder, cluster.servers) as console:
        page.goto(console.link())
        page.wait_for_timeout(38_000)  # the sparklines fill
        cluster.kill(victim := cluster.controller())
        page.get_by_text(f"{victim} is gone").wait_for()
        page.wait_for_timeout(10_000)
        save(page, "console-mesh")
        cluster.restart(victim)
        cluster.wait_until_healed()


def data(folder: Path, page: Page) -> None:
    with ClusterProcesses(folder, 1) as cluster, ConsoleProcess(folder, cluster.servers) as console:
        fill_ovens(cluster)
        page.goto(console.link().replace("/#", "/topic?name=ovens&where=celsius > 70 and door.open = false#"))
        page.get_by_text("200 matching records").wait_for()
        page.wait_for_timeout(3000)
        save(page, "console-topic")
        page.set_viewport_size({"width": 1360, "height": 940})
        page.goto(f"{console.url}/topic?name=ovens&tab=plot")
        page.get_by_text("112.5").wait_for()
        page.wait_for_timeout(3000)
        save(page, "console-plot")


def flow(folder: Path, page: Page) -> None:
    cluster = ClusterProcesses(folder, 1)
    file = cluster.nodes["node1"].config
    config = json.loads(file.read_text())
    config["cluster"]["name"] = "plant"
    file.write_text(json.dumps(config))
    with (
        cluster,
        plant(folder, cluster) as programs,
        ConsoleProcess(folder, cluster.servers) as console,
    ):
        page.wait_for_timeout(20_000)  # every topic has records, and every reader has committed
        page.set_viewport_size({"width": 1360, "height": 1400})
        page.goto(console.link().replace("/#", "/flow#"))
        page.wait_for_timeout(40_000)  # a reader that is behind would be marked by now
        assert page.locator(".part").count() == 20
        assert not page.locator(".part.marked").count(), page.locator(".troubled").inner_text()
        save(page, "console-plant", scale="css", is_cropped=True)
        programs["quality"].terminate()
        programs["quality"].wait()
        page.goto(f"{console.url}/flow?part=topic:wall")
        page.locator(".part.app", has_text="stopped").wait_for()
        page.get_by_text("has been behind for").first.wait_for(timeout=90_000)
        page.wait_for_timeout(15_000)  # the delay is measured
        save(page, "console-flow", is_cropped=True)


def main() -> None:
    set_test_key(None)
    scenes = {"mesh": mesh, "data": data, "flow": flow}
    for name in sys.argv[1:] or scenes:
        with tempfile.TemporaryDirectory() as folder, chromium() as browser:
            page = browser.new_page(viewport={"width": 1360, "height": 750}, device_scale_factor=1.5)
            scenes[name](Path(folder), page)


if __name__ == "__main__":
    main()
