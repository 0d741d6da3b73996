"""The console's figures beside their targets, in a real browser on three nodes.

    python -m bench.probes.console [start] [tail] [failover] [idle] [load] [search] [flow] [--seconds 10]

Needs the extras `web` and `browser`, Chromium, and Linux's /proc. All of them take about twelve minutes.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import re
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

from playwright.sync_api import Page

from zbroker import Producer
from zbroker.testing.console import ConsoleProcess, chromium
from zbroker.testing.nodes import ClusterProcesses, set_test_key

RATE = 100_000
WATCH = """([selector, text]) => { window.seen = new Promise((resolve) => {
    const observer = new MutationObserver(() => {
        if (!document.querySelector(selector)?.textContent.includes(text)) return;
        observer.disconnect();
        requestAnimationFrame(() => resolve(Date.now()));
    });
    observer.observe(document.body, { subtree: true, childList: true, characterData: true });
}) }"""
"""Makes `seen` the time of the first frame in which an element has a text."""
DRAWN = """async (selector) => {
    while (!document.querySelector(selector)) await new Promise(requestAnimationFrame);
    return performance.now();
}"""
"""Returns the ms from the page's start to the first frame that has an element."""
FRAME_GAPS = """async (seconds) => {
    const gaps = [];
    for (let last = performance.now(), end = last + seconds * 1000; last < end; last += gaps.at(-1)) {
        await new Promise(requestAnimationFrame);
        gaps.push(performance.now() - last);
    }
    return gaps;
}"""


class Figure(NamedTuple):
    """Measurements of one thing. Their median is to be below `target`."""

    what: str
    values: list[float]
    unit: str
    target: float | None = None

    def __str__(self) -> str:
        middle = median(self.values)
        spread = f"{min(self.values):.4g} to {max(self.values):.4g}, n={len(self.values)}"
        verdict = "" if self.target is None else f"under {self.target:g}: {'met' if middle < self.target else 'MISSED'}"
        return f"{self.what:58} {middle:8.2f} {self.unit:4} {spread:28} {verdict}"


class Setup(NamedTuple):
    """What all measurements use."""

    cluster: ClusterProcesses
    console: ConsoleProcess
    page: Page
    seconds: float

    def show(self, path: str | None) -> None:
        """Opens a page, or none, and lets it settle."""
        self.page.goto(self.console.url + path if path else "about:blank")
        if path:
            self.page.locator(".top .good").wait_for()
        time.sleep(1)

    def cpu_seconds(self) -> list[float]:
        """Of each node, to the nanosecond."""
        threads = (Path(f"/proc/{node.pid}/task").glob("*/schedstat") for node in self.cluster.nodes.values())
        return [sum(int(one.read_text().split()[0]) for one in files) / 1e9 for files in threads]


def start(setup: Setup) -> Iterator[Figure]:
    runs = []
    for _ in range(3):
        with setup.page.context.browser.new_page() as page:
            began = time.monotonic()
            with ConsoleProcess(setup.console.log.parent, setup.cluster.servers) as console:
                page.goto(console.link(), wait_until="commit")
                page.locator("body").wait_for(state="attached")
                drawn = page.evaluate(DRAWN, ".node")
                seconds = time.monotonic() - began
                time.sleep(0.5)
                entries = page.evaluate("performance.getEntries().map((one) => one.toJSON())")
        paint = next(one["startTime"] for one in entries if one["name"] == "first-contentful-paint")
        runs.append((seconds, paint, drawn, sum(one.get("transferSize", 0) for one in entries) / 1000))
    seconds, paints, drawn, sizes = map(list, zip(*runs, strict=True))
    yield Figure("from the command to the mesh, in a browser that runs", seconds, "s", 5)
    yield Figure("first paint", paints, "ms", 300)
    yield Figure("from the link to the mesh", drawn, "ms")
    yield Figure("all pages' files over the wire", sizes, "KB", 60)


def tail(setup: Setup) -> Iterator[Figure]:
    delays = []
    with Producer(setup.cluster.servers, linger_ms=0) as producer:
        producer.send_many("bench", [b"earlier"] * 200).result(30)
        setup.show("/topic?name=bench")
        for number in range(15):
            setup.page.evaluate(WATCH, [".value", f"record {number}"])
            time.sleep(1)
            sent = time.time() * 1000
            producer.send("bench", f"record {number}", str(number))
            delays.append(setup.page.evaluate("seen") - sent)
    yield Figure("from `send` to the tail, at one record a second", delays, "ms", 50)


def failover(setup: Setup) -> Iterator[Figure]:
    setup.show("/")
    since_kill, since_decision = [], []
    for _ in range(5):
        victim = setup.cluster.leader_of("bench")
        setup.page.evaluate(WATCH, [f".node[aria-label={victim}]", "leads 0"])
        killed = time.time() * 1000
        setup.cluster.kill(victim)
        seen = setup.page.evaluate("seen")
        since_kill.append(seen - killed)
        since_decision.append(seen - max(one.time for one in setup.cluster.admin.events() if one.kind == "node_down"))
        setup.cluster.start().wait_until_healed()
        time.sleep(1)
    yield Figure("from the choice of new leaders to the page", since_decision, "ms", 200)
    yield Figure("from the kill to the page", since_kill, "ms")


def idle(setup: Setup) -> Iterator[Figure]:
    def shares(path: str | None) -> list[float]:
        setup.show(path)
        before = setup.cpu_seconds()
        time.sleep(setup.seconds)
        return [100 * (now - then) / setup.seconds for now, then in zip(setup.cpu_seconds(), before, strict=True)]

    time.sleep(8)  # leaderships go back, and partitions come to rest
    closed = shares(None)
    for path in ("/", "/flow", "/topics", "/topic?name=bench", "/groups", "/cluster"):
        more = max(share - base for share, base in zip(shares(path), closed, strict=True))
        yield Figure(f"idle page {path}: of a core, on the worst node", [more], "%", 0.5)
    setup.show(None)
    others = sum(node.clients - 1 for node in setup.cluster.admin.cluster().nodes)
    yield Figure("connections to nodes without a page", [others], "", 1)


def produce(servers: str, seconds: float, rate: float) -> float:
    """Sends records of 100 bytes at a rate, or as fast as it can. Returns how many were acknowledged per second."""
    with Producer(servers) as producer:
        producer.send("bench", b"").result(30)
        began, values = time.monotonic(), [b"x" * 100] * 1000
        for sent in itertools.count(1):
            producer.send_many("bench", values, partition=sent % 8)
            time.sleep(max(0.0, began + sent * len(values) / rate - time.monotonic()))
            if time.monotonic() > began + seconds:
                break
        producer.flush(60)
        return sent * len(values) / (time.monotonic() - began)


def load(setup: Setup) -> Iterator[Figure]:
    def run(path: str | None, rate: float) -> tuple[float, float]:
        setup.show(path)
        before, seconds = sum(setup.cpu_seconds()), setup.seconds / 3
        return produce(setup.cluster.servers, seconds, rate), 100 * (sum(setup.cpu_seconds()) - before) / seconds

    live = "/topic?name=bench"
    pairs = [(run(None, RATE), run(live, RATE)) for _ in range(3)]
    yield Figure("100,000/s: throughput lost to a tail", [100 - 100 * b[0] / a[0] for a, b in pairs], "%", 2)
    yield Figure("100,000/s: of a core, all nodes without a page", [a[1] for a, _ in pairs], "%")
    yield Figure("100,000/s: of a core, all nodes with a tail", [b[1] for _, b in pairs], "%")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        producing = pool.submit(produce, setup.cluster.servers, setup.seconds + 2, RATE)
        time.sleep(2)
        gaps = setup.page.evaluate(FRAME_GAPS, setup.seconds)
        producing.result()
    yield Figure("100,000/s: frames per second", [len(gaps) / setup.seconds], "")
    yield Figure("100,000/s: longest time between two frames", [max(gaps)], "ms", 100)
    pairs = [(run(None, float("inf")), run(live, float("inf"))) for _ in range(3)]
    yield Figure("full speed: million records per second without a page", [a[0] / 1e6 for a, _ in pairs], "")
    yield Figure("full speed: throughput lost to a tail", [100 - 100 * b[0] / a[0] for a, b in pairs], "%")


def search(setup: Setup) -> Iterator[Figure]:
    setup.show(None)
    setup.cluster.admin.create_topic("large", 8, 1, fsync="never")
    with Producer(setup.cluster.servers) as producer:
        for first in range(0, 10_000_000, 100_000):
            producer.send_many("large", [b"x" * 100] * 100_000, [b"k%d" % n for n in range(first, first + 100_000)])
    seconds, read = [], []
    for key in ("k1", "k2", "k3"):
        began = time.monotonic()
        setup.page.goto(f"{setup.console.url}/topic?name=large&key={key}")
        summary = setup.page.locator("summary", has_text=re.compile("^1 matching record")).text_content()
        seconds.append(time.monotonic() - began)
        read.append(int(re.search(r"read ([\d,]+)", summary)[1].replace(",", "")) / 1e6)
    yield Figure("finding an old key in 10 million records of 8 partitions", seconds, "s")
    yield Figure("million offsets read for that", read, "", 1.3)


def flow(setup: Setup) -> Iterator[Figure]:
    """Measures the page "Flow" with 2,000 topics: ten lines of 200 devices, each line with a gateway and a group."""
    setup.show(None)
    admin = setup.cluster.admin
    for line in "abcdefghij":
        names = [f"line{line}.{number:03}" for number in range(200)]
        for name in names:
            admin.create_topic(name, 1, 1, fsync="never")
        with Producer(setup.cluster.servers, client_id=f"gateway-{line}") as producer:
            for name in names:
                producer.send(name, b"1")
        admin.reset_group(f"reader-{line}", "latest", names)
    time.sleep(10)  # the partitions come to rest
    drawn = []
    for _ in range(5):
        setup.page.goto(f"{setup.console.url}/flow", wait_until="commit")
        drawn.append(setup.page.evaluate(DRAWN, ".part.folded"))
    yield Figure("2,000 topics: from the link to the flow", drawn, "ms", 2000)

    def share(path: str | None) -> float:
        """Each page is watched from its opening, for over two of the flow's rounds."""
        setup.show(None)
        before, began = sum(setup.cpu_seconds()), time.monotonic()
        setup.show(path)
        time.sleep(15 * setup.seconds)
        return 100 * (sum(setup.cpu_seconds()) - before) / (time.monotonic() - began)

    closed, topics, own = map(share, (None, "/topics", "/flow"))
    yield Figure("2,000 topics: of a core, all nodes, for the page Topics", [topics - closed], "%")
    yield Figure("2,000 topics: of a core, all nodes, for the page Flow", [own - closed], "%", topics - closed)


def main() -> None:
    """Measures, and prints a line for each figure: median, range and target."""
    known = {one.__name__: one for one in (start, tail, failover, idle, load, search, flow)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(known))
    parser.add_argument("--seconds", type=float, default=10.0, help="how long each idle page is watched")
    args = parser.parse_args()
    if unknown := set(args.names) - known.keys():
        parser.error(f"found {', '.join(unknown)}, expected some of {', '.join(known)}")
    set_test_key(None)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with (
        tempfile.TemporaryDirectory() as folder,
        ClusterProcesses(Path(folder)) as cluster,
        ConsoleProcess(Path(folder), cluster.servers) as console,
        chromium() as browser,
    ):
        cluster.admin.create_topic("bench", 8, fsync="never", retention_size="32MiB")
        cluster.admin.reset_group("readers", "earliest", ["bench"])
        page = browser.new_page()
        page.goto(console.link())
        page.locator(".node").first.wait_for()
        for name in args.names:
            for figure in known[name](Setup(cluster, console, page, args.seconds)):
                print(figure, flush=True)


if __name__ == "__main__":
    main()
