"""Filters, plots, clients and the first page's figures, of a real node and console."""

import json
import time
from pathlib import Path

import pytest
from operations.console.visitors import Visitor
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.testing.console import ConsoleProcess

pytestmark = pytest.mark.slow


def test_a_filter_holds_for_the_page_the_tail_and_the_export(visitor, producer, topic):
    producer.send_many(topic, [json.dumps({"celsius": n}) for n in range(1000)]).result(PATIENCE)
    with visitor.records(topic, where="celsius > 997", live="true") as events:
        assert [row["cells"][0][2] for row in events.page()["rows"]] == ["999", "998"]
        producer.send_many(topic, ['{"celsius": 1}', '{"celsius": 1e3}'])
        assert [row["cells"][0][2] for row in events.next("tail", lambda tail: tail["rows"])["rows"]] == ["1e3"]
    lines = visitor.get("export", name=topic, where="celsius > 997").body.splitlines()
    assert [json.loads(line)["offset"] for line in lines] == [998, 999, 1001]
    assert "found the end" in visitor.get("export", name=topic, where="celsius >").json["message"]
    with visitor.records(topic, where="celcius > 1") as events:
        assert events.next("note") == "A sample of the records has no field celcius; it has celsius."


def test_a_plot_waits_for_numbers_and_then_follows_all_partitions(visitor, admin, producer):
    admin.create_topic("ovens", 3)
    with visitor.stream("topic", name="ovens", plot="true", where="celsius < 500") as events:
        assert events.next("choices")["chosen"]["field"] == ""
        producer.send("ovens", '{"celsius": 20.5}', "a", partition=0)
        assert events.next("plot", lambda plot: plot["done"])["counts"]["plotted"] == 1
        for partition, celsius in enumerate((30, 999, 40)):
            producer.send("ovens", json.dumps({"celsius": celsius}), "ab"[partition > 0], partition=partition)
        plot = events.next("plot", lambda plot: plot["read"] == 4 and plot["counts"]["plotted"] == 3)
    assert [(line["label"], line["last"][1]) for line in plot["lines"]] == [("a", 30), ("b", 40)]


@pytest.mark.real_starts
@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="it reads a process's memory in /proc")
def test_a_million_records_are_plotted_in_bounded_memory_with_their_peaks(servers, admin, tmp_path):
    admin.create_topic("million", 4)
    start, peaks = int(time.time() * 1000) - 1_000_000, {123_457: 250.5, 876_541: -40.5}
    with Producer(servers) as producer:
        for n in range(1_000_000):
            value = b'{"sensor": "oven-%d", "celsius": %.1f, "n": %d}' % (n % 8, peaks.get(n, 80 + n % 97 / 10), n)
            producer.send("million", value, b"oven-%d" % (n % 8), timestamp=start + n)
    with ConsoleProcess(tmp_path, servers, "--timeout", "60") as console:

        def used():
            folder = Path(f"/proc/{console.process.pid}")
            ticks = sum(map(int, (folder / "stat").read_text().rpartition(")")[2].split()[11:13]))
            return int((folder / "status").read_text().partition("VmHWM:")[2].split()[0]) / 1024, ticks / 100

        points, before, began = set(), used(), time.monotonic()
        with Visitor(console).sign_in().stream("topic", name="million", plot="true") as events:
            plot = {"done": False}
            while not plot["done"]:
                plot = events.next("plot")
                buckets = [bucket for line in plot["lines"] for bucket in line["buckets"]]
                points |= {tuple(point) for bucket in buckets for point in (bucket[:2], bucket[2:])}
        memory, cpu = (now - then for now, then in zip(used(), before, strict=True))
    print(f"{time.monotonic() - began:.1f} s, {cpu:.1f} s of CPU, {memory:.0f} MiB more, {len(events.text):,} bytes")
    assert plot["counts"]["plotted"] == 1_000_000
    assert {(start + n, value) for n, value in peaks.items()} <= points
    assert memory < 100


def test_a_client_that_is_gone_is_listed_with_its_last_write(visitor, servers, topic):
    def oven(found):
        return next((one for one in found["clients"] if one["name"] == "oven\\u202e"), {})

    with visitor.stream("clients") as events:
        for _ in range(2):
            with Producer(servers, client_id="oven\u202e") as producer:
                producer.send(topic, "on").result(PATIENCE)
                sent_at = time.monotonic()
                assert oven(events.next("clients", lambda found: oven(found).get("nodes")))["address"] == "127.0.0.1"
            found = events.next("clients", lambda found: not oven(found)["nodes"])
    assert (oven(found)["topic"], found["has_keys"]) == (topic, False)
    assert 1 < oven(found)["wrote_ago"] < time.monotonic() - sent_at + 1
    assert found["clients"].count(oven(found)) == 1


def test_only_an_administrator_sees_other_users(lab, shared):
    topic = lab.topic()
    oven, mute = lab.user(write=topic), lab.user(write=topic)
    with Producer(lab.servers, key=oven, client_id="oven") as producer:
        producer.send(topic, "on").result(PATIENCE)
    with Visitor(shared).sign_in(lab.key).stream("clients") as events:
        users = {user["name"]: user for user in events.next("clients")["users"]}
    assert (users[oven.stem]["topic"], users[oven.stem]["rights"]) == (topic, [f"write {topic}"])
    assert (users[mute.stem]["wrote_ago"], users[mute.stem]["writes"]) == (None, True)
    with Visitor(shared).sign_in(mute).stream("clients") as events:
        found = events.next("clients")
    assert (found["only_own"], [user["name"] for user in found["users"]]) == (True, [mute.stem])
    assert {one["user"] for one in found["clients"]} == {mute.stem}
