"""Every page as a person would use it, by keyboard alone: `tox -e console`. Screenshots are kept in `screenshots/`."""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from operations.console.visitors import CUT_OFF, SCREENSHOTS, Person
from shared.security.lab import Lab
from support.packing import send_readings
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer
from zbroker.streams import App, count, tumbling
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, wait_for

pytestmark = [pytest.mark.soak, pytest.mark.slow, pytest.mark.timeout(600)]

VISIBILITY = """hidden => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcesses]:
    """Three nodes with a million orders, a trickle of readings, a group that reads them, and a stream app."""
    folder, stop = tmp_path_factory.mktemp("cluster"), threading.Event()
    with ClusterProcesses(folder, session_timeout="5s") as nodes, Producer(nodes.servers) as producer:
        for name, partitions in {"orders": 8, "readings": 3, "counts": 1, "bad-readings": 1}.items():
            nodes.admin.create_topic(name, partitions, fsync="interval")
        values = [b'{"order": %d, "total": %d.50, "state": "paid"}' % (n, n % 97) for n in range(1_000_000)]
        producer.send_many("orders", values, [b"order-%d" % n for n in range(1_000_000)]).result(120)
        producer.send("readings", "no JSON", "oven-1")
        app = App("climate", nodes.servers, on_error="bad-readings", state_dir=folder / "state")
        app.stream("readings").window(tumbling("10s")).aggregate(n=count()).to("counts")

        def trickle() -> None:
            with Consumer(nodes.servers, "readings", group="alarms", client_id="alarm-worker") as consumer:
                while not stop.wait(0.3):
                    producer.send_many("readings", ['{"celsius": 81.5}'] * 9, [f"oven-{n}" for n in range(9)])
                    consumer.poll(0)

        with app.started(), contextlib.ExitStack() as stack:
            (thread := threading.Thread(target=trickle)).start()
            stack.callback(thread.join)
            stack.callback(stop.set)
            yield nodes


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1024, 1600])
def test_the_walk(person: Person, cluster: ClusterProcesses, tmp_path: Path, scheme: str, width: int) -> None:
    def look(name: str) -> None:
        person.page.screenshot(path=SCREENSHOTS / f"{width}-{scheme}-{name}.png", animations="disabled")
        assert not person.page.evaluate(CUT_OFF), name

    person.page.set_viewport_size({"width": width, "height": 1100 if width == 360 else 900})
    person.page.emulate_media(color_scheme=scheme)
    cluster.start().wait_until_healed()
    # The console is told only of the node that will be killed.
    victim = cluster.leader_of("orders")
    with ConsoleProcess(tmp_path, cluster.nodes[victim].servers) as console:
        person.page.goto(console.link())
        person.sees("can lose 1 machine")
        look("mesh")
        find_a_key(person, look)
        make_a_topic_and_follow_it(person, cluster, f"notes-{width}-{scheme}", look)
        reset_a_group(person, cluster.admin, look)
        drain_a_node(person, cluster.admin, look)
        see_a_leader_replaced(person, cluster, victim, look)
    assert "Traceback" not in console.said()
    with ConsoleProcess(tmp_path, cluster.servers) as console:
        person.page.goto(console.link())
        person.sees(f"{victim} is gone", ".events")


def find_a_key(person: Person, look: Any) -> None:
    person.follow("Topics")
    person.sees("1,000,000")
    person.sees("alarmsclimate app")
    look("topics")
    person.follow("orders")
    person.sees("200 records · read 200 of 1,000,000 offsets")
    look("records")
    person.type("Key is", "order-1234\n")
    person.sees("1 matching record · read 1,000,000 of 1,000,000 offsets in 8 partitions", ".coverage")
    look("search")
    person.press(re.compile("Open partition"))
    person.sees('"order": 1234,', "dialog")
    person.escape()
    person.follow("Partitions")
    person.sees("orders/7")
    look("partitions")


def make_a_topic_and_follow_it(person: Person, cluster: ClusterProcesses, name: str, look: Any) -> None:
    person.follow("Topics")
    person.press("Create topic")
    person.type("Name", name)
    person.type("retention how long", "soon\n")
    person.sees("retention", "dialog [role=alert]")
    look("create")
    person.type("retention how long", "3d\n")
    person.sees("There are no records here")
    person.type("Contains", "urgent\n")
    person.sees("No record matches")
    with Producer(cluster.servers) as producer:
        producer.send_many(name, ["dull", "urgent news", "dull"])
    person.sees("1 matching record · read 3 of 3 offsets")
    person.press("Produce")
    person.type("Key", "door-3")
    person.type("Value", '{"urgent": true}')
    person.press("Add header")
    person.type("Header name", "unit")
    person.type("Header value", "EUR")
    person.press("Add header")
    person.type("Header name", "trace")
    person.choose("Header value as", "null")
    look("produce")
    person.press("Send")
    person.sees("at offset 3")
    person.press("Open partition 0, offset 3")
    person.press("hex")
    look("record")
    person.escape()
    with person.page.expect_download() as download:
        person.follow("Export")
    _, sent = map(json.loads, Path(download.value.path()).read_text().splitlines())
    assert (sent["key"], sent["headers"]) == ("door-3", [["unit", "EUR"], ["trace", None]])
    person.press("Change")
    person.type("retention how long", "4d\n")
    person.sees("Changed retention.")
    assert cluster.admin.describe_topic(name).settings["retention"] == "4d"
    person.press("Delete")
    person.sees("with 4 records", "dialog")
    person.type("Type the topic's name", f"{name}\n")
    person.sees("was deleted")
    assert name not in [one.name for one in cluster.admin.topics()]


def reset_a_group(person: Person, admin: Admin, look: Any) -> None:
    admin.reset_group("invoices", "latest", ["orders"])
    person.follow("Groups")
    person.sees("Latest error of", "[aria-label='Stream app climate']")
    look("groups")
    person.follow("invoices")
    person.press("Reset offsets")
    person.choose("Move to", "back")
    person.type("By offsets", "-1000\n")
    person.sees("Nothing has changed yet")
    look("reset")
    assert admin.describe_group("invoices").lag == 0
    person.press("Commit these offsets")
    person.sees("8,000", ".figures")
    assert admin.describe_group("invoices").lag == 8000
    look("group")


def drain_a_node(person: Person, admin: Admin, look: Any) -> None:
    person.follow("Cluster")
    for label, drained in (("Drain", True), ("End drain", False)):
        person.press(label)
        person.sees(f"{label}: node1", "dialog")
        person.press(label)
        person.sees("node1 is drained" if drained else "node1 may lead again", ".toast")
        assert admin.cluster().nodes[0].drained == drained


def see_a_leader_replaced(person: Person, cluster: ClusterProcesses, victim: str, look: Any) -> None:
    person.follow("Mesh")
    person.sees(re.compile("leads [1-9]"), f".node[aria-label={victim}]")
    squares = person.page.locator(".chip").count()
    cluster.kill(victim)
    person.sees(re.compile(f"{victim}.*down.*leads 0"), ".node.down")
    person.sees(re.compile(rf"{victim} is gone, \d+ new leaders? chosen after [\d,]+ ms"), ".events .bad")
    assert person.page.locator(".chip").count() == squares
    look("fail-over")
    person.follow("Cluster")
    person.sees(victim, "[aria-label=Health] .notice.bad")
    look("cluster")


def values(person: Person) -> list[int]:
    return [int(one) for one in person.page.locator(".value").all_text_contents()]


def open_topic(person: Person, console: ConsoleProcess, topic: str) -> None:
    person.page.goto(console.link().replace("/#", f"/topic?name={topic}#"))
    person.sees(re.compile(r"^\d+ record"), ".coverage")


def test_paging_after_a_burst_and_each_seek(
    person: Person, console: ConsoleProcess, producer: Producer, topic: str
) -> None:
    def shows(expected: range) -> None:
        wait_for(lambda: values(person) == list(expected), PATIENCE, str(expected))

    open_topic(person, console, topic)
    for number in range(5000):
        producer.send(topic, str(number), timestamp=1_700_000_000_000 + number * 1000)
    shows(range(4999, 4799, -1))
    person.press("Older")
    shows(range(4799, 4599, -1))
    person.press("Newer")
    shows(range(4999, 4799, -1))
    person.choose("Start at", "an")
    person.type("Offset", "1,000\n")
    shows(range(1000, 1200))
    person.choose("Start at", "a t")
    person.type("Time", "2023-02-30\n")
    person.sees("expected a time such as")
    person.type("Time", "2023-11-15 03:44\n")
    shows(range(40, 240))
    person.page.go_back()
    shows(range(1000, 1200))
    assert person.page.get_by_role("textbox", name="Offset").input_value() == "1000"


def test_a_hidden_tab_has_no_connection_and_misses_nothing(person: Person, node: NodeProcess, tmp_path: Path) -> None:
    with Admin(node.servers) as admin, ConsoleProcess(tmp_path, node.servers) as console:
        open_topic(person, console, admin.create_topic("sales").name)
        for number in range(2):
            person.page.evaluate(VISIBILITY, True)
            wait_for(lambda: admin.cluster().nodes[0].clients == 1, PATIENCE)
            with Producer(node.servers) as producer:
                producer.send("sales", str(number))
            person.page.evaluate(VISIBILITY, False)
            person.sees(f"{number + 1} record")
        assert values(person) == [1, 0]


def test_a_page_says_when_it_is_stale_and_recovers(person: Person, node: NodeProcess, tmp_path: Path) -> None:
    with Admin(node.servers) as admin, ConsoleProcess(tmp_path, node.servers, "--timeout", "3") as console:
        open_topic(person, console, admin.create_topic("sales").name)
        node.kill()
        person.sees("no server answered", ".stale")
        node.start()
        with Producer(node.servers) as producer:
            producer.send("sales", "after the restart")
        person.sees("after the restart", "main:not(.stale)")
    person.sees("the console does not answer", ".stale")


def test_a_large_value_is_shown_on_request(
    person: Person, console: ConsoleProcess, producer: Producer, topic: str
) -> None:
    producer.send(topic, "word " * 200_000 + "the end").result(PATIENCE)
    open_topic(person, console, topic)
    person.press("Open partition 0, offset 0")
    person.sees("…", "dialog pre")
    person.press("Show all")
    person.sees("the end", "dialog pre")


def test_a_packed_topic_shows_both_sizes(person, console, servers, admin, topic):
    admin.create_topic(f"{topic}-packed", segment_size="8KiB")
    send_readings(servers, f"{topic}-packed", 100)
    open_topic(person, console, f"{topic}-packed")
    person.sees("KiB unpacked)")
    person.follow("Partitions")
    person.sees("KiB unpacked)", "table")


def test_a_visitor_signs_in_with_a_key_file(person: Person, lab: Lab, shared: ConsoleProcess) -> None:
    own, secret = lab.topic("own"), lab.topic("secret")
    person.page.goto(shared.url)
    person.page.get_by_label("Your key file").set_input_files(lab.user(read=own))
    person.page.screenshot(path=SCREENSHOTS / "sign-in.png")
    person.press("Sign in")
    person.sees(own, ".events")
    assert secret not in person.page.content()
    person.follow(own)
    person.press("Produce")
    person.type("Value", "1")
    person.press("Send")
    person.sees("may not write topic", "dialog")
    person.escape()
    person.press("Sign out")
    person.sees("Your key file")


def test_a_frozen_node_and_a_lost_majority(person: Person, tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path) as cluster, ConsoleProcess(tmp_path, cluster.servers) as console:
        open_topic(person, console, cluster.admin.create_topic("single", 3, 1).name)
        cluster.freeze(frozen := cluster.leader_of("single"))
        person.sees("Partitions without a leader are left out: 0")
        cluster.thaw(frozen)
        person.sees("in 3 partitions", ".coverage")
        person.follow("Mesh")
        person.sees(f"{frozen} fell silent", ".events")
        cluster.wait_until_healed()
        cluster.freeze(controller := cluster.controller())
        cluster.kill(min(cluster.nodes.keys() - {controller}))
        person.sees("no controller answers")
        person.follow("Topics")
        person.sees("does not answer", "tbody")


def test_a_voter_is_removed_and_added(person: Person, tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path) as cluster, ConsoleProcess(tmp_path, cluster.servers) as console:
        wait_for(lambda: all(node.voter for node in cluster.admin.cluster().nodes), PATIENCE)
        person.page.goto(console.link())
        person.follow("Cluster")
        for label, voters in (("Remove voter", "node2, node3"), ("Add voter", "node1, node2, node3")):
            person.press(label)
            person.sees(f"{label}: node1", "dialog")
            person.press(label)
            person.sees(f"The voters are now {voters}.")
