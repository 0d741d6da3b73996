"""A client's SUB against the limits of libzmq."""

import time

import pytest
import zmq
from support.fakebroker import bind_base

from zbroker.client.network import sockets
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, SubjectSubscription
from zbroker.protocol import frames, messages
from zbroker.testing.nodes import wait_for
from zbroker.units import Address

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


def test_a_new_connection_gets_thousands_of_subscriptions(pair):
    pub, subscriber = pair
    subjects = [frames.subject("t", number) for number in range(3000)]
    subscriber.ask("add", subjects[:1])
    await_subscriptions(pub, subjects[:1])
    subscriber.ask("add", subjects)
    await_subscriptions(pub, subjects[1:])
    subscriber.ask("reopen", [b""])
    await_subscriptions(pub, subjects)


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
