"""A client's SUB against the limits of libzmq."""

import socket
import time

import pytest
import zmq
from support.fakebroker import bind_base

from zbroker.base.units import Address
from zbroker.client.network import sockets
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, SubjectSubscription
from zbroker.protocol import frames, messages
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.keyless


class Subscriber(LoopHandler):
    """A client without a thread: it reads only when a test says so."""

    def __init__(self, port):
        network = NetworkClient()
        super().__init__(network, MetadataCache((), network, float))
        self.address = Address("127.0.0.1", port)
        self.sockets = sockets.ClientSockets(self, "test", lambda _: None, sub_rcvhwm=2)
        self.pushed = []
        self.on_push = lambda _address, push, _body, _now: self.pushed.append(push.high_watermark)

    def ask(self, action, subjects):
        self.network.effects += [SubjectSubscription(self.address, subject, action) for subject in subjects]
        self.sockets.apply_effects(time.monotonic())

    def read(self):
        for descriptor, _ in list(self.sockets.descriptors):
            self.sockets.read(descriptor, time.monotonic())
        return self.pushed


@pytest.fixture
def pair():
    with zmq.Context() as context:
        router, pub, port = bind_base(context)
        pub.set(zmq.XPUB_VERBOSE, 1)
        pub.rcvtimeo = 10_000
        subscriber = Subscriber(port)
        with router, pub:
            yield pub, subscriber
            subscriber.sockets.close(0)


def await_subscriptions(pub, subjects):
    missing = {b"\x01" + subject for subject in subjects}
    while missing:
        missing.discard(pub.recv())


@pytest.mark.slow
def test_a_new_connection_gets_thousands_of_subscriptions(pair):
    pub, subscriber = pair
    subjects = [frames.subject("t", number) for number in range(3000)]
    subscriber.ask("add", subjects[:1])
    await_subscriptions(pub, subjects[:1])
    subscriber.ask("add", subjects)
    await_subscriptions(pub, subjects[1:])
    subscriber.ask("reopen", [b""])
    await_subscriptions(pub, subjects)


@pytest.mark.slow
def test_a_client_subscribes_to_no_more_than_a_node_takes(pair):
    pub, subscriber = pair
    subjects = [frames.subject("t" * 249, number) for number in range(1000, 3000)]
    subscriber.ask("add", subjects[:1])
    await_subscriptions(pub, subjects[:1])
    subscriber.ask("add", [*subjects, frames.CLUSTER_SUBJECT])
    taken = [subjects[0], *(message[1:] for message in iter(pub.recv, b"\x01" + frames.CLUSTER_SUBJECT))]
    assert taken == subjects[: (512 << 10) // (255 + 16)]
    subscriber.ask("drop", [subjects[-1], subjects[0]])
    subscriber.ask("add", subjects[-2:])
    subscriber.ask("drop", subjects[1:2])
    assert [pub.recv() for _ in range(3)] == [b"\x00" + subjects[0], b"\x01" + subjects[-2], b"\x00" + subjects[1]]


def test_what_was_queued_while_the_process_stood_still_is_never_read(pair, monkeypatch):
    pub, subscriber = pair
    subject = frames.subject("t", 0)

    def push(number):
        pub.send_multipart([subject, frames.encode(messages.Push(high_watermark=number))])

    subscriber.ask("add", [subject])
    await_subscriptions(pub, [subject])
    push(1)
    wait_for(subscriber.read)
    push(2)
    assert subscriber.sockets._servers[subscriber.address].sub.poll(10_000)
    with monkeypatch.context() as patch:
        patch.setattr(sockets, "monotonic", lambda: time.monotonic() + 15)
        assert subscriber.read() == [1]
    await_subscriptions(pub, [subject])
    push(3)
    wait_for(lambda: len(subscriber.read()) > 1)
    assert subscriber.pushed == [1, 3]


@pytest.mark.slow
def test_a_node_sends_a_subscriber_no_pings(node):
    """libzmq aborts a subscriber that finds one behind a full queue. It hides them, so this test speaks ZMTP itself."""
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
    ready, subscribe = b"\x05READY\x0bSocket-Type\0\0\0\x03SUB", b"\x09SUBSCRIBE" + frames.CLUSTER_SUBJECT
    steps = [
        (greeting, b"NULL", 1),
        (bytes([4, len(ready)]) + ready, b"READY", 1),
        (bytes([4, len(subscribe)]) + subscribe, frames.CLUSTER_SUBJECT, 14),  # 7 s; the other port pings every 5 s
    ]
    heard = b""
    with socket.create_connection(("127.0.0.1", node.port + 1), timeout=20) as connection:
        for said, awaited, times in steps:
            connection.sendall(said)
            while heard.count(awaited) < times:
                more = connection.recv(4096)
                assert more, heard
                heard += more
    assert b"\x04PING" not in heard
