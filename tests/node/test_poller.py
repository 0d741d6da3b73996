"""Waiting for sockets by their descriptors: what a socket knows of already, its descriptor does not tell."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
import zmq

from zbroker.core.broker.interfaces import RequestContext
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.node.poller import Poller
from zbroker.protocol.messages import ErrorReply
from zbroker.testing.nodes import free_ports, wait_for


@pytest.fixture
def sockets() -> Iterator[ZmqListener]:
    made = ZmqListener("127.0.0.1", free_ports(), frame_max=1 << 20, clients_max=10)
    yield made
    made.close(0)


def dealer(sockets: ZmqListener) -> zmq.Socket[bytes]:
    """A client that has been let in, in a context of its own as clients are."""
    socket = zmq.Context.instance().socket(zmq.DEALER)
    socket.set(zmq.LINGER, 0)
    socket.connect(sockets.router.get(zmq.LAST_ENDPOINT).decode().rstrip("\0"))
    wait_for(lambda: sockets.zap.answer_requests(1))
    return socket


def test_what_was_not_read_to_the_end_is_looked_at_again(sockets: ZmqListener) -> None:
    poller = Poller()
    poller.register(sockets.router)
    with dealer(sockets) as client:
        for _ in range(3):
            client.send(b"x")
        taken: list[bytes] = []
        until = time.monotonic() + 10
        while len(taken) < 3:
            assert time.monotonic() < until
            unsettled = {*sockets.to_poll}
            sockets.to_poll.clear()
            if sockets.router in poller.poll(1000, unsettled):
                taken += [client for client, *_ in sockets.requests(1, 0)]
    poller.close()


def test_a_request_that_came_while_a_reply_was_sent_is_seen(sockets: ZmqListener) -> None:
    poller = Poller()
    poller.register(sockets.router)
    with dealer(sockets) as client:
        client.send(b"x")
        taken: list[bytes] = []
        while not taken:  # its descriptor also tells of a connection that is being opened
            assert poller.poll(10_000, sockets.to_poll) == {sockets.router}
            sockets.to_poll.clear()
            taken = [name for name, *_ in sockets.requests(64, 0)]
        [name] = taken
        wait_for(lambda: poller.poll(0, [sockets.router]) == set())
        client.send(b"y")
        wait_for(lambda: sockets.router.get(zmq.EVENTS) & zmq.POLLIN)  # like a send, this takes the descriptor's signal

        def is_descriptor_silent():  # it also signals what is no request, such as that the client has read replies
            sockets.to_poll.clear()
            sockets.reply(RequestContext(name, (), 1), ErrorReply(id=1, code="x", message=""))
            return poller.poll(0, ()) == set()

        wait_for(is_descriptor_silent)
        assert poller.poll(0, sockets.to_poll) == {sockets.router}
        assert not poller.has_waited
    poller.close()
