"""What the node's sockets know of clients: how much each, and all together, have yet to take."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import zmq

from zbroker.core.broker.interfaces import RequestContext
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.protocol.frames import Frame, decode_reply
from zbroker.protocol.messages import ErrorReply, FetchReply, ProduceReply
from zbroker.testing.nodes import free_ports, wait_for

CHUNK = bytes(1 << 20)


@pytest.fixture
def sockets() -> Iterator[ZmqListener]:
    made = ZmqListener("127.0.0.1", free_ports(), frame_max=1 << 21, clients_max=10)
    yield made
    made.close(0)


def received(sockets: ZmqListener) -> list[tuple[bytes, list[Frame], str]]:
    """The next request, once its client has been let in."""
    sockets.admit(10)
    return list(sockets.requests(1, 0))


class Reader:
    """A client that takes a reply only when it is told to.

    Attributes:
        name: its routing id.
    """

    def __init__(self, sockets: ZmqListener) -> None:
        self.socket = zmq.Context.instance().socket(zmq.DEALER)
        self.socket.set(zmq.LINGER, 0)
        self.socket.set(zmq.RCVHWM, 1)
        self.socket.connect(sockets.router.get(zmq.LAST_ENDPOINT).decode().rstrip("\0"))
        self.socket.send(b"x")
        [(self.name, _, _)] = wait_for(lambda: received(sockets), 10)
        self._sockets, self._to = sockets, RequestContext(self.name, (), 1)

    def is_sent(self, chunks: int) -> None:
        for _ in range(chunks):
            head = FetchReply(id=1, topic_id="t", partition=0, leader_epoch=0, base_offset=0, next_offset=1)
            self._sockets.reply(self._to, head, CHUNK)

    def take(self) -> None:
        assert self.socket.poll(10_000)
        assert self.socket.recv_multipart()[-1] == CHUNK


def test_dead_clients_are_found_without_pings_which_zmtp_3_0_lacks(sockets: ZmqListener) -> None:
    assert sockets.router.get(zmq.HEARTBEAT_IVL) == 0
    options = (zmq.TCP_KEEPALIVE, zmq.TCP_KEEPALIVE_IDLE, zmq.TCP_KEEPALIVE_INTVL, zmq.TCP_MAXRT)
    assert [sockets.router.get(option) for option in options] == [1, 5, 5, 15_000]


def test_a_chunk_counts_until_its_client_has_taken_it(sockets: ZmqListener) -> None:
    reader, other = Reader(sockets), Reader(sockets)
    reader.is_sent(40)
    assert sockets.unread_bytes(reader.name) > 0
    assert sockets.unread_bytes(None) >= sockets.unread_bytes(reader.name)
    assert sockets.unread_bytes(other.name) == 0
    for _ in range(40):
        reader.take()
    wait_for(lambda: sockets.unread_bytes(reader.name) == 0, 10)
    reader.socket.close()
    other.socket.close()


@pytest.mark.parametrize("takes", [0, 3])
def test_a_client_that_is_gone_does_not_count_for_ever(sockets: ZmqListener, takes: int) -> None:
    """Nobody asks how much it has yet to take, since it asks for nothing more."""
    for _ in range(3):
        reader = Reader(sockets)
        reader.is_sent(3)
        for _ in range(takes):
            reader.take()
        reader.socket.close()

    def counts() -> int:
        list(sockets.requests(1, 0))  # libzmq drops what waits for it when the socket is looked at
        return sockets.unread_bytes(None)

    wait_for(lambda: counts() == 0, 20)
    assert not sockets._unread, "nor is it remembered"


def test_who_is_connected_now_is_counted(sockets: ZmqListener) -> None:
    assert sockets.client_count() == 0
    readers = [Reader(sockets) for _ in range(3)]
    assert sockets.client_count() == 3
    readers.pop().socket.close()
    wait_for(lambda: sockets.client_count() == 2, 10, "the one that left not to count")
    sockets.reopen()
    for reader in readers:
        reader.socket.close()
    wait_for(lambda: sockets.client_count() == 0, 10, "those of the old socket not to count")
    Reader(sockets).socket.close()


def test_held_acknowledgements_keep_their_place_before_other_replies(sockets: ZmqListener) -> None:
    reader, gone = Reader(sockets), RequestContext(b"gone", (), 0)
    to = RequestContext(reader.name, (), 0)
    sockets.hold_acknowledgements()
    sockets.reply(gone, ProduceReply(id=1))
    sockets.reply(to, ProduceReply(id=2))
    assert not sockets.counters, "nothing is sent yet"
    sockets.reply(to, ErrorReply(id=3, code="overloaded", message=""))
    assert sockets.counters == {"replies_dropped_gone": 1}
    sockets.reply(to, ProduceReply(id=4))
    sockets.send_acknowledgements()
    sockets.send_acknowledgements()
    sockets.reply(to, ErrorReply(id=5, code="overloaded", message=""))
    with reader.socket:
        reader.socket.set(zmq.RCVTIMEO, 10_000)
        assert [decode_reply(reader.socket.recv()).id for _ in range(4)] == [2, 3, 4, 5]
