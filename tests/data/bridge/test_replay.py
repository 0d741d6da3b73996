"""`--speed`: one order and one clock for all partitions, and for the bridges of a file."""

from __future__ import annotations

import json
import random
import time
from math import inf

import click
import psutil
import pytest
import zmq
from support.bridges import fill, numbers, tcp
from support.patience import PATIENCE

from zbroker import Admin, Producer, Record, TopicPartition
from zbroker.cli import parsing
from zbroker.cli.commands.bridge import bridge as command
from zbroker.cli.config_files.bridge_file import read_bridges
from zbroker.data.bridge.speed import time_merge
from zbroker.data.bridge.speed.pacing import Pace, paces_of
from zbroker.data.bridge.speed.time_merge import TimeMerge
from zbroker.testing.nodes import wait_for

FIRST = 1_700_000_000_000
A, B = TopicPartition("t", 0), TopicPartition("t", 1)


def records(tp, timestamps, value=b""):
    return [Record(*tp, offset, timestamp, None, value, ()) for offset, timestamp in enumerate(timestamps)]


def times(taken):
    return [record.timestamp for record in taken]


def test_times_count_from_the_first_record_and_earlier_ones_leave_at_once():
    pace, merge = Pace(2), TimeMerge()
    merge.add(records(A, (5000, 6000, 1000, 9000)))
    assert merge.take(pace.due_until(100), (), 10) == []
    pace.on_ready("bridge", 5000, 100)
    pace.on_ready("bridge", 6000, 101.9)
    taken = [times(merge.take(pace.due_until(now), (), 10)) for now in (100, 100.49, 100.5, 101.99, 102)]
    assert taken == [[5000], [], [6000, 1000], [], [9000]]


def test_a_shared_clock_starts_with_its_last_bridge_at_the_earliest_record():
    pace = Pace(1, bridges=3)
    pace.on_ready("values", 4000, 100)
    pace.on_ready("empty", None, 101)
    assert not pace.is_running
    pace.on_ready("camera", 5000, 107)
    assert (pace.time_of(4000), pace.time_of(5000)) == (107, 108)


def test_the_merge_waits_for_a_partition_that_may_have_an_earlier_record():
    merge = TimeMerge()
    merge.add(records(A, (10, 20, 30)))
    assert merge.take(inf, {A, B}, 10) == []
    merge.add(records(B, (15,)))
    assert times(merge.take(inf, {A, B}, 10)) == [10, 15]
    assert merge.starts() == {A: 1}
    assert times(merge.take(inf, {A}, 10)) == [20, 30]


@pytest.mark.parametrize("seed", range(5))
def test_partitions_that_arrive_in_any_order_are_merged_in_bounded_memory(seed, monkeypatch):
    monkeypatch.setattr(time_merge, "READ_AHEAD_BYTES", 12_000)
    rng, merge, paused, taken, held = random.Random(seed), TimeMerge(), set(), [], 0
    unread = {
        TopicPartition("t", number): records(("t", number), sorted(rng.choices(range(9000), k=count)), bytes(800))
        for number, count in enumerate((500, 40, 300))
    }
    expected = sorted(timestamp for partition in unread.values() for timestamp in times(partition))
    while unread or merge:
        if readable := sorted(unread.keys() - paused):
            tp = rng.choice(readable)
            polled, unread[tp] = unread[tp][:3], unread[tp][3:]
            unread = {tp: rest for tp, rest in unread.items() if rest}
            merge.add(polled)
            held += len(polled)
        full, low = merge.steer(3)
        paused = (paused | set(full)) - set(low)
        taken += merge.take(inf, unread, rng.randint(0, 2))
        assert held - len(taken) <= 3 * (4 + 2)
    assert times(taken) == expected


def test_the_bridges_of_a_file_share_a_clock_if_they_have_one_period_and_speed(tmp_path, monkeypatch):
    ticking = iter(range(FIRST, FIRST + 100))
    monkeypatch.setattr(parsing, "now_ms", lambda: next(ticking))
    options = {
        "a": {"from": "-1h", "speed": 1},
        "b": {"from": "-1h", "speed": 1},
        "faster": {"from": "-1h", "speed": 2},
        "earlier": {"from": "-2h", "speed": 1},
        "live": {"speed": 1},
        "live2": {"speed": 1},
        "unpaced": {"from": "-1h"},
    }
    bridges = {name: {"source": "topic:t", "sink": "pub:tcp://127.0.0.1:1", **more} for name, more in options.items()}
    (tmp_path / "bridges.yaml").write_text(json.dumps({"bridges": bridges}))
    paces = paces_of(read_bridges(tmp_path / "bridges.yaml", click.Context(command), {}))
    assert paces["a"] is paces["b"]
    assert (len(paces), len(set(paces.values()))) == (6, 5)


@pytest.mark.parametrize("more", [(), ("--until-end",), ("--until", "2024-01-01"), ("--until-end", "--group", "g")])
def test_a_replay_merges_topics_and_partitions(more, servers, admin, name, bridge, program):
    admin.create_topic(f"{name}.values", 3)  # the last partition stays empty
    admin.create_topic(f"{name}.camera")
    with Producer(servers) as producer:
        for at in range(3000):
            topic, partition = ("values", at % 2) if at % 100 else ("camera", 0)
            producer.send(f"{name}.{topic}", b"%d" % at, partition=partition, timestamp=FIRST + at)
    reader = program(zmq.PULL, bind=(address := tcp()))
    sink = bridge(f"topic:{name}.*", f"push:{address}", "--from", "earliest", "--speed", "20", *more)
    assert [reader.recv() for _ in range(3000)] == numbers(0, 3000)
    if not more:
        fill(servers, f"{name}.values", [b"later"], partition=2, timestamp=FIRST)
        assert reader.recv() == b"later"
    assert (sink.wait() if more else sink.stop()) == 0


@pytest.mark.real_starts
def test_a_replay_holds_only_a_part_of_its_frames(servers, admin, name, bridge, program):
    admin.create_topic(name, 2)
    with Producer(servers, compression="none") as producer:
        for at in range(300):
            producer.send(name, bytes(1_000_000), b"%d" % at, at // 150, FIRST + at)
    address = tcp()
    sink = bridge(f"topic:{name}", f"pub:{address}", "--bind", "--from", "earliest", "--speed", "100", "--hwm", "4")
    sink.wait_to_say("takes no records")  # it has had three seconds to read ahead
    assert psutil.Process(sink.process.pid).memory_info().rss < 220e6
    reader = program(zmq.SUB, connect=address, rcvhwm=4, subscribe=b"")
    assert [reader.recv_multipart()[0] for _ in range(300)] == numbers(0, 300)
    admin.delete_topic(name)


def test_a_group_does_not_commit_what_a_replay_has_only_read_ahead(servers, admin, topic, bridge, program):
    with Producer(servers) as producer:
        for at in (0, 1, 3_600_000, 3_600_001):
            producer.send(topic, b"%d" % at, timestamp=FIRST + at)
    reader = program(zmq.PULL, bind=(address := tcp()))
    sink = bridge(f"topic:{topic}", f"push:{address}", "--from", "earliest", "--speed", "1", "--group", topic)
    assert [reader.recv(), reader.recv()] == [b"0", b"1"]
    assert sink.wait_to_say("is due in 60m").stop() == 0
    wait_for(lambda: admin.describe_group(topic).lag == 2, PATIENCE)


def test_two_feeds_of_a_file_reach_two_sockets_in_step(servers, admin, name, bridge, program, tmp_path):
    bridges = {}
    for feed, moments in (("camera", [10_000]), ("values", [0]), ("nothing", [])):
        admin.create_topic(name + feed)
        for at in moments:
            fill(servers, name + feed, [feed.encode()], timestamp=FIRST + at)
        ends = {"source": f"topic:{name}{feed}", "sink": f"pub:{tcp()}", "bind": True}
        bridges[feed] = {**ends, "from": "earliest", "until_end": True, "speed": 10}
    (tmp_path / "bridges.yaml").write_text(json.dumps({"bridges": bridges}))
    all_three = bridge("--config", tmp_path / "bridges.yaml")
    camera = program(zmq.SUB, connect=bridges["camera"]["sink"].removeprefix("pub:"), subscribe=b"")
    all_three.wait_to_say(f"values: {bridges['values']['sink']} takes no records")
    assert "and so do all feeds that are replayed in step" in all_three.said
    assert not camera.poll(0), "the replay waits for the other subscriber"
    began = time.monotonic()
    values = program(zmq.SUB, connect=bridges["values"]["sink"].removeprefix("pub:"), subscribe=b"")
    assert (values.recv(), camera.recv()) == (b"values", b"camera")
    assert time.monotonic() - began >= 1
    assert all_three.wait() == 0


def test_a_replay_keeps_its_order_through_the_kill_of_its_node(site, name, bridge, program):
    with Admin(site.servers, PATIENCE) as admin, Producer(site.servers, compression="none") as producer:
        admin.create_topic(f"{name}.run", 2)
        for at in range(100):  # more than a replay reads ahead
            producer.send(f"{name}.run", bytes(900_000), b"%d" % at, at % 2, FIRST + at)
    reader = program(zmq.PULL, bind=(address := tcp()), rcvhwm=1)
    period = ("--from", "earliest", "--until", "2024-01-01", "--speed", "1")
    sink = bridge(f"topic:{name}.run", f"push:{address}", "--servers", site.servers, "--hwm", "1", *period)
    got = [reader.recv_multipart()[0]]
    site.node.kill()
    site.node.start()
    got += [reader.recv_multipart()[0] for _ in range(99)]
    assert (got, sink.wait()) == (numbers(0, 100), 0)
