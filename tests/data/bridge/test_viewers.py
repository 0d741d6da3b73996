"""Live `pub:` bridges with slow and stuck subscribers, `--newest`, and the limit of `--last-values`."""

from __future__ import annotations

import psutil
import pytest
import zmq
from support.bridges import fill, numbers, tcp
from support.patience import PATIENCE

from zbroker import Producer, Record
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.zeromq import last_values
from zbroker.data.bridge.zeromq.last_values import LastValues
from zbroker.data.bridge.zeromq.patience import Patience
from zbroker.data.bridge.zeromq.viewer import GREETING, NoSubscriber, Viewer, encode_message
from zbroker.testing.nodes import wait_for

READY = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB"
PING, PONG = b"\x04\x07\x04PING\0\0", b"\x04\x05\x04PONG"


def greet(producer, topic, *subscribers):
    """Returns once all subscribers get the topic's messages, and have read them."""

    def all_get_one():
        producer.send(topic, b"", b"hello").result(PATIENCE)
        return all(subscriber.poll(50) for subscriber in subscribers)

    wait_for(all_get_one, PATIENCE)
    producer.send(topic, b"last", b"hello")
    for subscriber in subscribers:
        while subscriber.recv_multipart() != [b"hello", b"last"]:
            pass


@pytest.mark.real_starts
@pytest.mark.parametrize("options", [(), ("--from", "earliest"), ("--last-values",), ("--newest",)], ids=" ".join)
def test_a_stuck_viewer_stops_nobody_and_takes_little_memory(options, servers, admin, topic, bridge, program):
    sink = bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind", *options).ready()
    stuck, healthy = (program(zmq.SUB, connect=address, rcvhwm=1, subscribe=b"") for _ in range(2))
    with Producer(servers) as producer:
        greet(producer, topic, stuck, healthy)
        for number in numbers(0, 300):
            producer.send(topic, number, b"camera", headers={"zmq.frame": bytes(1_000_000)})
            assert healthy.recv_multipart()[1] == number
        assert psutil.Process(sink.process.pid).memory_info().rss < 200e6

        def is_served_again():
            producer.send(topic, b"again", b"camera").result(PATIENCE)
            return stuck.poll(50) and stuck.recv_multipart()[1] == b"again"

        wait_for(is_served_again, PATIENCE)
    assert sink.stop() == 0
    admin.delete_topic(topic)


def test_a_burst_that_is_longer_than_the_queue_reaches_a_subscriber_whole(servers, topic, bridge, program):
    bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind").ready()
    subscriber = program(zmq.SUB, connect=address, rcvhwm=0, subscribe=b"")
    with Producer(servers) as producer:
        greet(producer, topic, subscriber)
    fill(servers, topic, numbers(0, 3000))
    assert [subscriber.recv() for _ in range(3000)] == numbers(0, 3000)


def test_a_live_bridge_waits_for_a_burst_but_not_for_a_queue_of_old_frames():
    patience = Patience(hwm=4)
    for second in range(4):
        patience.on_sent(1, second)
    assert patience.seconds(3) == 0
    patience.on_sent(4, 5)
    assert patience.seconds(5.05) == pytest.approx(0.15)


def test_a_subscriber_that_always_needs_a_little_longer_does_not_set_the_pace():
    patience, now, waited = Patience(hwm=4), 0.0, 0.0
    while now < 100:
        patience.on_sent(4, now)
        wait = min(patience.seconds(now), 0.1)
        patience.on_waited(wait, now + wait)
        waited += wait
        now += wait + 0.01
    assert 9 < waited < 11


@pytest.mark.parametrize("binds", [True, False])
def test_a_slow_viewer_gets_the_newest_message_with_all_its_frames(binds, servers, topic, bridge, program):
    address, other = tcp(), tcp()
    sink = bridge(f"topic:{topic}", f"pub:{address}", "--newest", *["--bind"] * binds).ready()
    slow = program(zmq.SUB, rcvhwm=1, subscribe=b"camera", **{"connect" if binds else "bind": address})
    slow.subscribe(b"hello")
    if binds:
        other = address
    else:
        bridge(f"topic:{topic}", f"pub:{other}", "--newest", "--bind").ready()
    fast = program(zmq.SUB, connect=other, subscribe=b"")
    with Producer(servers) as producer:
        greet(producer, topic, slow, fast)
        for number in numbers(0, 30):
            producer.send(topic, number, b"camera", headers={"zmq.frame": number * 200})
            assert fast.recv_multipart() == [b"camera", number, number * 200]
        producer.send(topic, b"1", b"pressure")
        assert fast.recv_multipart() == [b"pressure", b"1"]
    older = list(iter(slow.recv_multipart, [b"camera", b"29", b"29" * 200]))
    assert len(older) <= 3
    slow.close()
    assert sink.stop() == 0
    assert "warning" not in sink.said


def test_newest_names_a_peer_of_the_wrong_kind(topic, bridge, program):
    sink = bridge(f"topic:{topic}", f"pub:{(address := tcp())}", "--bind", "--newest").ready()
    program(zmq.PULL, connect=address)
    assert sink.wait_to_say("requires a SUB").stop() == 0


def greeted(greeting=GREETING, subscription=b"\x04\x0b\x09SUBSCRIBEa"):
    viewer = Viewer()
    for byte in greeting + READY + subscription:
        viewer.on_input(bytes([byte]))
    assert viewer.output().endswith(READY.replace(b"SUB", b"PUB"))
    viewer.on_sent()
    return viewer


def test_a_busy_viewer_keeps_only_the_newest_message_that_it_has_subscribed_to():
    viewer = greeted()
    viewer.offer([[b"a1"], [b"b"], [b"a2", b"x"]])
    assert viewer.output() == b"\0\2a1\1\2a2\0\1x" + PING
    viewer.on_sent()
    for messages in ([[b"a3"]], [[b"a4"], [b"a5"]], [[b"b"]]):
        viewer.offer(messages)
    viewer.on_input(b"\x04\x09\x04PING\0\0id")
    assert viewer.output() == b"\x04\x07\x04PONGid"
    viewer.on_sent()
    viewer.on_input(PONG)
    assert viewer.output() == b"\0\2a5" + PING
    viewer.on_sent()
    viewer.on_input(PONG + b"\x04\x08\x06CANCELa")
    viewer.offer([[b"a6"]])
    assert viewer.output() == b""


def test_a_viewer_without_pings_is_slow_when_its_connection_is_full():
    viewer = greeted(GREETING[:11] + b"\0" + GREETING[12:], b"\0\2\1a")
    viewer.offer([[b"a1"], [b"a2", bytes(300)]])
    viewer.on_full()
    assert viewer.output() == b"".join(encode_message([b"a2", bytes(300)]))


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        GREETING[:10] + b"\1\2",
        GREETING.replace(b"NULL\0", b"PLAIN"),
        GREETING + READY.replace(b"SUB", b"REQ"),
        GREETING + b"\0\1\1",
        GREETING + READY + b"\2" + (1 << 40).to_bytes(8),
    ],
    ids=["HTTP", "ZMTP 2", "a password", "REQ", "no READY", "a huge frame"],
)
def test_other_peers_are_no_viewers(data):
    with pytest.raises(NoSubscriber):
        Viewer().on_input(data)


@pytest.mark.parametrize("has_steady_key", [False, True])
def test_last_values_forget_the_oldest_keys_and_say_why(has_steady_key, monkeypatch):
    monkeypatch.setattr(last_values, "LAST_VALUES_BYTES", 3500)
    warnings = []
    job = BridgeRun(BridgeSettings(End("topic", "t"), End("pub", "ipc://x")), print, warnings.append)
    kept = LastValues(job, admin=None)
    for number in numbers(0, 20):
        keys = [number, b"steady"] if has_steady_key else [number]
        kept.remember([Record("t", 0, 0, 0, key, bytes(900), ()) for key in keys])
    assert list(kept.records) == ([b"18", b"19", b"steady"] if has_steady_key else [b"17", b"18", b"19"])
    (warning,) = warnings
    assert ("has a new key" in warning) != has_steady_key
