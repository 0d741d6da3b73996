"""Makes the console's pictures for the README and the docs: `python docs/console_picture.py [mesh] [data]`.

For `mesh`, three real nodes get traffic for a minute, and the controller is killed; the machine has to be idle.
Needs the extras `web` and `browser`, Chromium, and the font Inter.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import random
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from playwright.sync_api import Page

from zbroker import Producer
from zbroker.testing.console import ConsoleProcess, chromium
from zbroker.testing.nodes import ClusterProcesses, set_test_key

TOPICS = {"clicks": (12, 2400), "orders": (9, 180), "payments": (6, 150), "sensors": (9, 900)}
"""Partitions, and records per second."""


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


def save(page: Page, name: str) -> None:
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.wait_for_timeout(500)  # a plot is drawn again
        page.screenshot(path=Path(__file__).with_name(f"{name}-{scheme}.png"))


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


def main() -> None:
    set_test_key(None)
    scenes = {"mesh": mesh, "data": data}
    for name in sys.argv[1:] or scenes:
        with tempfile.TemporaryDirectory() as folder, chromium() as browser:
            page = browser.new_page(viewport={"width": 1360, "height": 750}, device_scale_factor=1.5)
            scenes[name](Path(folder), page)


if __name__ == "__main__":
    main()
