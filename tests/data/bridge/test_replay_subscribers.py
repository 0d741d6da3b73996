"""Who gets a replay, when it waits, and what it advises. The bridges are threads."""

from __future__ import annotations

import contextlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import zmq
from support.bridges import fill, numbers, tcp, values
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.data.bridge.speed.pacing import Pace, paces_of
from zbroker.data.bridge.zeromq.recorder_marks import (
    DEVICE_MARK,
    describe_recordings,
    is_recorder_of,
    mark_of,
    records_a_device,
)
from zbroker.data.bridge.zeromq.sockets import BridgeSocket
from zbroker.data.bridge.zeromq.subscribers import Subscribers
from zbroker.testing.nodes import wait_for

FIRST = 1_700_000_000_000
REPLAY = {"start": "earliest", "until_end": True, "speed": 1}


@pytest.fixture
def said():
    return []


@pytest.fixture
def start(servers, said):
    def start(source, sink, **options):
        settings = BridgeSettings(parse_source(source), parse_sink(sink), servers, **options)
        job = BridgeRun(settings, said.append, said.append)
        job.pace = paces_of({"": settings}).get("")
        thread = threading.Thread(target=run_bridge, args=(job,), daemon=True)
        thread.start()
        stack.callback(thread.join, PATIENCE)
        stack.callback(job.stop)
        wait_for(lambda: job.is_ready, PATIENCE)
        return job

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize("transport", ["tcp", "ipc"])
def test_a_replay_reaches_all_earlier_programs_but_its_own_and_a_devices_recorder(
    transport, servers, admin, topic, program, tmp_path, monkeypatch, start, said
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("zbroker.data.bridge.zeromq.subscribers.NOTICE_S", 0)
    address = tcp() if transport == "tcp" else "ipc://feed"
    other = admin.create_topic(f"{topic}.other").name
    live = admin.create_topic(f"{topic}.live").name
    start(f"sub:{address}", f"topic:{live}")
    with zmq.Context() as context, context.socket(zmq.PUB) as device:  # only a context's end frees the address
        device.linger = 0
        device.bind(address)
        wait_for(lambda: device.send(b"live") or values(servers, live), PATIENCE)
    fill(servers, topic, numbers(0, 50))
    start(f"sub:{address}", f"topic:{topic}", hwm=1)
    start(f"sub:{address}", f"topic:{other}")
    readers = [program(zmq.SUB, connect=address, subscribe=b"", reconnect_ivl=ms) for ms in (1, 300)]
    start(f"topic:{topic}", f"pub:{address}", bind=True, **REPLAY)
    assert readers[0].poll(PATIENCE * 1000)
    [notice] = [line for line in said if line.startswith("a recorder subscribes")]
    assert f"of topic:{topic} in topic:{other} as new records" in notice
    for reader in readers:
        assert [reader.recv() for _ in range(50)] == numbers(0, 50)
    wait_for(lambda: values(servers, other) == numbers(0, 50), PATIENCE)
    assert values(servers, topic) == numbers(0, 50)
    assert set(values(servers, live)) == {b"live"}
    assert any(line.startswith(f"the recorder of topic:{live} gets nothing") for line in said)


@contextlib.contextmanager
def publishing(address, say, **options):
    """Yields the socket and the subscribers of a `pub:` sink in the cluster `here`."""
    settings = BridgeSettings(parse_source("topic:a"), parse_sink(f"pub:{address}"), bind=True, **options)
    job = BridgeRun(settings, say, say)
    with contextlib.closing(BridgeSocket(job, zmq.XPUB, {zmq.XPUB_MANUAL: 1})) as own:
        yield own.socket, Subscribers(job, own, "here")


@pytest.mark.parametrize(
    ("options", "is_served"),
    [({}, True), ({"start": "earliest"}, True), ({"group": "g", **REPLAY}, True), (REPLAY, False)],
)
def test_a_devices_recorder_gets_all_but_replays(options, is_served, program, said, monkeypatch):
    monkeypatch.setattr("zbroker.data.bridge.zeromq.subscribers.NOTICE_S", 0)
    with publishing(address := tcp(), said.append, **options) as (_, subscribers):
        recorder = program(zmq.SUB, connect=address, subscribe=b"")
        recorder.subscribe(DEVICE_MARK)
        recorder.subscribe(mark_of("b", "here"))
        wait_for(lambda: (subscribers.update(), said)[1], PATIENCE)
        assert bool(subscribers.readers) == is_served


def test_a_program_that_subscribes_during_the_notice_misses_nothing(program, monkeypatch):
    def subscribe(notice):
        program(zmq.SUB, connect=address, subscribe=b"")
        assert socket.poll(PATIENCE * 1000)
        notices.append(notice)

    monkeypatch.setattr("zbroker.data.bridge.zeromq.subscribers.NOTICE_S", 0)
    notices = []
    with publishing(address := tcp(), subscribe, **REPLAY) as (socket, subscribers):
        program(zmq.SUB, connect=address, subscribe=b"").subscribe(mark_of("b", "here"))
        wait_for(lambda: (subscribers.update(), notices)[1], PATIENCE)
        assert len(subscribers.readers) == 2


def test_a_replay_can_be_stopped_before_a_recorder_gets_it(servers, admin, topic, start, said, monkeypatch):
    monkeypatch.setattr("zbroker.data.bridge.zeromq.subscribers.NOTICE_S", PATIENCE)
    monkeypatch.setattr("zbroker.data.bridge.zeromq.pub_sink.RECONNECTING_S", 0)
    monkeypatch.setattr("zbroker.data.bridge.zeromq.pub_sink.SUBSCRIBING_S", 0)
    fill(servers, topic, [b"1"])
    start(f"sub:{(address := tcp())}", f"topic:{admin.create_topic(f'{topic}.other').name}")
    settings = BridgeSettings(
        parse_source(f"topic:{topic}"), parse_sink(f"pub:{address}"), servers, bind=True, **REPLAY
    )
    job = BridgeRun(settings, said.append, said.append)
    job.pace = paces_of({"": settings})[""]
    with ThreadPoolExecutor() as pool:
        running = pool.submit(run_bridge, job)
        try:
            wait_for(lambda: any("stop this bridge within" in line for line in said), PATIENCE)
        finally:
            job.stop()
        running.result(PATIENCE)
    assert job.messages == 0


@pytest.mark.skipif(sys.platform != "linux", reason="the claim is an abstract socket")
def test_a_recorder_that_is_started_twice_is_refused(topic, start, run):
    command = (f"sub:{tcp()}", f"topic:{topic}")
    start(*command, subscribe=(b"a",))
    start(*command, subscribe=(b"b",))
    status, said = run(*command, "--subscribe", "a")
    assert (status, "would be stored twice" in said) == (1, True), said


def test_a_recorder_is_known_by_its_topic_and_cluster():
    assert is_recorder_of("run.*", "here", [mark_of("run.a"), mark_of("run.a", "here")])
    assert is_recorder_of("feed", "here", [mark_of("feed")])
    assert is_recorder_of("replay.feed", "here", [mark_of("feed", "here")])
    assert not is_recorder_of("feed", "here", [mark_of("feed"), mark_of("feed", "there")])
    assert not is_recorder_of("feed", "here", [mark_of("feed2", "here")])
    assert records_a_device("here", [DEVICE_MARK, mark_of("feed"), mark_of("feed", "here")])
    assert not records_a_device("here", [DEVICE_MARK, mark_of("feed"), mark_of("feed", "there")])


def test_a_recording_is_named_once_and_with_its_cluster():
    marks = [mark_of("a"), mark_of("a", "here"), mark_of("b"), mark_of("b", "there"), mark_of("c"), DEVICE_MARK]
    assert describe_recordings("here", marks) == {"a": "topic:a", "b": "topic:b of another cluster", "c": "topic:c"}


def test_a_proxy_gets_the_replay_once_its_recorder_has_left(servers, topic, program, start, said):
    fill(servers, topic, [b"1"])
    proxy = program(zmq.XSUB, bind=(address := tcp()))
    proxy.send(b"\1")
    proxy.send(b"\1" + mark_of(topic))
    start(f"topic:{topic}", f"pub:{address}", **REPLAY)
    wait_for(lambda: proxy.poll(0) or "stop that recorder" in said[-1], PATIENCE)
    assert not proxy.poll(400)
    proxy.send(b"\0" + mark_of(topic))
    assert proxy.recv() == b"1"


@pytest.mark.parametrize("kind", ["pub", "push"])
def test_a_replay_waits_for_a_program_that_is_restarted(kind, servers, topic, program, start, said):
    with Producer(servers) as producer:
        for at in (0, 1):
            producer.send(topic, b"%d" % at, timestamp=FIRST + 1500 * at)
    peer = {"kind": zmq.SUB, "subscribe": b""} if kind == "pub" else {"kind": zmq.PULL}
    job = start(f"topic:{topic}", f"{kind}:{(address := tcp())}", bind=True, **REPLAY)
    with program(connect=address, **peer) as first:
        assert first.recv() == b"0"
    wait_for(lambda: job.pace.is_standing, PATIENCE)
    assert program(connect=address, **peer).recv() == b"1"
    assert any("has missed 1 message;" in line for line in said) == (kind == "pub")


def test_a_replay_that_is_stopped_without_a_reader_says_that_it_has_sent_nothing(servers, topic, start, monkeypatch):
    monkeypatch.setattr("zbroker.data.bridge.outbound.topic_reader.STALL_S", 0)
    fill(servers, topic, [b"1"])
    job = start(f"topic:{topic}", f"pub:{tcp()}", bind=True, **REPLAY)
    wait_for(lambda: job.waits.longest(0, 0), PATIENCE)
    job.stop()
    assert "has taken no records" in wait_for(lambda: job.unfinished, PATIENCE)


def test_a_shared_clock_stands_until_all_readers_are_back():
    pace = Pace(1, bridges=2)
    pace.on_ready("a", 0, 100)
    pace.on_ready("b", 0, 100)
    pace.on_reader("a", 101, is_missing=True)
    pace.on_reader("b", 102, is_missing=True)
    pace.on_reader("a", 150, is_missing=False)
    assert pace.due_until(160) == 1000
    pace.on_reader("b", 200, is_missing=False)
    assert pace.time_of(3000) == 202


@pytest.mark.parametrize("until", ["2020-01-01", "2020-01-08"])
def test_an_empty_period_is_told_the_period_of_the_topic(until, servers, topic, run):
    fill(servers, topic, [b"1"], timestamp=FIRST)
    fill(servers, topic, [b"2"], timestamp=FIRST + 30 * 86_400_000)
    status, said = run(f"topic:{topic}", f"pub:{tcp()}", "--bind", "--from", "2020-01-01", "--until", until)
    assert status == 0
    assert "its records are from 2023-11-1" in said
    assert " to 2023-12-1" in said
    assert ("--until is not after --from" in said) == (until == "2020-01-01")


def test_a_replay_on_the_port_of_a_running_device_says_to_stop_it(topic, run, program):
    program(zmq.PUB, bind=(address := tcp()))
    assert "stop the device" in run(f"topic:{topic}", f"pub:{address}", "--bind")[1]


def test_a_device_that_has_stopped_needs_no_bind(program, said):
    device = program(zmq.PUB, bind=(address := tcp()))
    settings = BridgeSettings(parse_source(f"sub:{address}"), parse_sink("topic:t"), timeout=0.1)
    job = BridgeRun(settings, said.append, said.append)
    with contextlib.closing(BridgeSocket(job, zmq.SUB)) as own:
        wait_for(lambda: own.has_peer, PATIENCE)
        device.close()
        wait = wait_for(lambda: own.watch() or job.waits.longest(0, 0), PATIENCE)
    assert wait.cause.endswith("The program has stopped, or cannot be reached")
