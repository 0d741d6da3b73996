"""Sockets that zbroker's own clients do not use: REQ with an envelope, chosen ids, PUSH, PUB, greedy subscribers."""

import sys
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from socket import create_connection

import pytest
import zmq
from support.rawclient import RawClient, use_key

from zbroker.node.limits import flood_guard
from zbroker.node.listeners import subscriptions
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.operations.console.app import ConsoleSettings
from zbroker.operations.console.server import _connect
from zbroker.protocol import frames
from zbroker.protocol.messages import Hello, HelloReply
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, running_node, wait_for


@pytest.fixture
def context():
    made = zmq.Context()
    made.linger, made.rcvtimeo = 0, 20_000
    yield made
    made.destroy(0)


class Served:
    """A listener without a broker, which the test turns."""

    def __init__(self, context, key=None):
        self.context, self.port, self.key = context, free_ports(), key
        self.listener = ZmqListener("127.0.0.1", self.port, frame_max=1 << 20, clients_max=10, key=key)
        self.events, self.requests, self.sockets = {}, [], []

    def connect(self, kind, port=0, *, keyed=True, **options):
        self.sockets.append(socket := self.context.socket(kind))
        for name, value in options.items():
            setattr(socket, name, value)
        if self.key is not None and keyed:
            self.key.connect(socket, self.key.cluster[0])
        socket.connect(f"tcp://127.0.0.1:{self.port + port}")
        return socket

    def until(self, condition):
        def turn():
            now = time.monotonic_ns() // 1_000_000
            self.listener.admit(64)
            self.requests += self.listener.requests(64, now)
            for _ in range(200):
                list(self.listener.subscriptions(256, lambda *_: True))
            self.listener.on_tick(now, lambda event, **facts: self.events.update({event: facts}))
            return condition()

        return wait_for(turn, 10)


@pytest.fixture(params=["open", "keys"])
def served(request, context, tmp_path):
    made = Served(context, cluster_key(tmp_path / "cluster.key") if request.param == "keys" else None)
    yield made
    for socket in made.sockets:
        socket.close(0)
    made.listener.close(0)


def test_a_req_socket_that_correlates_is_answered_and_told_of_its_mistakes(node_for_module, context):
    socket = context.socket(zmq.REQ)
    socket.req_relaxed = socket.req_correlate = 1
    use_key(socket)
    socket.connect(f"tcp://{node_for_module.servers}")
    socket.send(frames.encode(Hello()))
    assert isinstance(frames.decode_reply(socket.recv()), HelloReply)
    socket.send_multipart([frames.encode(Hello())] * 9)
    assert frames.decode_reply(socket.recv()).code == "malformed"
    socket.close()


def test_the_envelope_of_proxies_comes_back(node_for_module):
    with RawClient(node_for_module.servers) as client:
        envelope = [b"proxy", b"client", b"\0\0\0\1", b""]
        client.socket.send_multipart([*envelope, frames.encode(Hello())])
        assert client.socket.poll(20_000)
        assert client.socket.recv_multipart()[:-1] == envelope


def test_a_long_random_routing_id_is_taken_only_without_keys(served):
    socket = served.connect(zmq.DEALER, routing_id=(chosen := str(uuid.uuid4()).encode()))
    socket.send(b"head")
    served.until(lambda: served.requests or socket.poll(0))
    if served.key is None:
        assert served.requests == [(chosen, [b"head"], "")]
    else:
        assert (served.requests, frames.decode_reply(socket.recv()).code) == ([], "invalid_request")


@pytest.mark.slow
def test_requests_stop_when_the_turn_is_over(served):
    socket = served.connect(zmq.DEALER)
    socket.send(b"first")
    served.until(lambda: served.requests)
    for _ in range(20):
        socket.send(b"more")
    turns = Counter()

    def turn():
        turns[len(list(served.listener.requests(64, 0, until_ns=0)))] += 1
        return turns[1] == 20

    wait_for(turn, 10)
    assert max(turns) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "port"), [(zmq.PUSH, 0), (zmq.PUB, 1)], ids=["PUSH", "PUB"])
def test_a_plain_socket_is_named_in_the_log(served, kind, port):
    def is_named():
        # It may notice the mismatch first, and hang up for good before it has said what it is.
        served.connect(kind, port, keyed=False, reconnect_ivl=-1)
        return served.events.get("wrong_socket")

    facts = served.until(is_named)
    assert facts["port"] == served.port + port
    assert "PUSH or PUB" in facts["fault"]
    assert facts["peer"] == ("a program at 127.0.0.1" if served.key is None else "a program")


@pytest.mark.parametrize("served", ["open"], indirect=True)
def test_a_plain_socket_that_tries_only_once_is_named(served):
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL".ljust(55, b"\0")
    ready = b"\x05READY\x0bSocket-Type\0\0\0\x04PUSH"
    with create_connection(("127.0.0.1", served.port), timeout=20) as peer:
        peer.sendall(greeting)
        wait_for(lambda: served.listener.admit(1) or served.listener.zap.recent)
        peer.sendall(bytes([4, len(ready)]) + ready)
        wait_for(lambda: served.listener.client_count() == 0 and not peer.recv(1000))
    assert served.until(lambda: served.events.get("wrong_socket"))["peer"] == "a program at 127.0.0.1"


@pytest.mark.slow
def test_clients_that_come_and_go_are_not_named(served):
    for count in range(1, 6):
        with served.connect(zmq.DEALER) as socket:
            socket.send(b"x")
            served.until(lambda count=count: len(served.requests) == count)
    served.until(lambda: served.listener.client_count() == 0)
    served.listener.on_tick(1 << 60, lambda event, **_: served.events.update({event: None}))
    assert served.events == {}


@pytest.mark.slow
@pytest.mark.parametrize("served", ["keys"], indirect=True)
def test_a_shared_console_that_looks_for_keys_is_not_named(served):
    settings = ConsoleSettings(f"127.0.0.1:{served.port}", 20, None, True, False, ())
    with ThreadPoolExecutor(1) as pool:
        for _ in range(5):  # whether a client without a key is named depends on who hangs up first
            started = pool.submit(_connect, settings)
            served.until(started.done)
            started.result()
            served.until(lambda: served.listener.client_count() == 0)
    served.listener.on_tick(1 << 60, lambda event, **_: served.events.update({event: None}))
    assert served.events == {}


def test_a_push_to_a_port_for_nodes_is_named_in_the_log(tmp_path, context):
    with running_node(tmp_path, key="") as node, context.socket(zmq.PUSH) as socket:
        socket.connect(f"tcp://127.0.0.1:{node.port + 2}")
        socket.send(b"17.50")
        wait_for(lambda: "perhaps a plain PUSH" in node.said(), 20)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["SUBSCRIBER_BYTES_MAX", "SUBJECT_BYTES_MAX"])
def test_only_the_subscriber_with_too_many_subjects_is_closed(served, monkeypatch, limit):
    monkeypatch.setattr(subscriptions, limit, 20_000)
    listener = served.listener
    modest, greedy = served.connect(zmq.XSUB, 1), served.connect(zmq.XSUB, 1, reconnect_ivl=-1)
    modest.send(b"\x01t/0/")
    served.until(lambda: listener.has_subscribers(b"t/0/"))
    for number in range(100):
        greedy.send(b"\x01%0250d" % number)
    served.until(lambda: "subscriber_closed" in served.events and listener.subscription_count() == 1)
    assert served.events["subscriber_closed"]["peer"] == "127.0.0.1"
    assert listener.counters["subscribers_closed"] == 1
    assert listener.has_subscribers(b"t/0/")
    assert not listener.must_reopen_pushes


@pytest.mark.slow
def test_made_up_subjects_count_more_than_those_of_partitions(served):
    listener = served.listener
    listener.is_known = lambda subject: subject.startswith(b"known")
    wide, made_up = served.connect(zmq.XSUB, 1), served.connect(zmq.XSUB, 1, reconnect_ivl=-1)
    for number in range(100):
        wide.send(b"\x01known%0245d" % number)
    served.until(lambda: listener.subscription_count() == 100)
    for number in range(100):
        made_up.send(b"\x01%0250d" % number)
    served.until(lambda: "subscriber_closed" in served.events and listener.subscription_count() == 100)
    assert listener.has_subscribers(b"known%0245d" % 99)


def test_subjects_that_are_cancelled_do_not_count(served, monkeypatch):
    monkeypatch.setattr(subscriptions, "SUBSCRIBER_BYTES_MAX", 2000)
    socket = served.connect(zmq.XSUB, 1)
    socket.send(b"\x01first/")
    served.until(lambda: served.listener.has_subscribers(b"first/"))
    for number in range(50):
        socket.send(b"\x01%0250d" % number)
        socket.send(b"\x00%0250d" % number)
    socket.send(b"\x01last/")
    served.until(lambda: served.listener.has_subscribers(b"last/"))
    assert (served.listener.subscription_count(), served.listener.counters["subscribers_closed"]) == (2, 0)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not count a connection's bytes")
def test_a_flood_of_subscriptions_is_cut_off_without_the_loop(served, monkeypatch):
    """The loop would be inside libzmq, which takes in subscriptions for as long as they come."""
    monkeypatch.setattr(flood_guard, "BYTES_A_SECOND", 20_000)
    socket = served.connect(zmq.XSUB, 1, reconnect_ivl=-1, sndhwm=0)
    socket.send(b"\x01first/")
    served.until(lambda: served.listener.has_subscribers(b"first/"))
    with socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:

        def flood():
            for _ in range(1000):
                socket.send(b"\x01" + b"x" * 250)
            return monitor.poll(0)

        wait_for(flood, 20)
        socket.disable_monitor()
    assert "flood" in served.until(lambda: served.events.get("subscriber_closed"))["reason"]
