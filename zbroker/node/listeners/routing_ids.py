"""Tells the routing ids that a ROUTER socket has given to its clients from ids that clients have chosen themselves.

Replies are addressed by routing id, so the node refuses the requests of a client with a chosen id. The last paragraph
has the one exception.

libzmq (4.3.5) numbers the connections of a ROUTER: the id is a zero byte and 32 bits, big-endian, one more with each
connection. A client may claim an id of its own (`ZMQ_ROUTING_ID`), even one of this form. That has two consequences:

- A client that claims the id of one that has left gets the answers to the requests that were still open.
- libzmq aborts the process when it comes to a number that a client has claimed. The first number is what `rand()`
  returns, the same in every process that does not seed it: anybody could tell which one comes next.

So the numbers start at random, and an id that the ROUTER has not given is taken for a claimed one. What remains is a
client that guesses one of 2^32 numbers.

Some libraries, such as Go's own, always claim a random id. One of `RANDOM_ID_MIN` bytes or more is never a number
of the ROUTER's and cannot be guessed, so a cluster without keys takes it. A cluster with keys does not rely on that.
"""

from __future__ import annotations

import ctypes
from random import SystemRandom

import zmq

from zbroker.base.system.memory import c_library
from zbroker.node.listeners.zap import ZapHandler

RANDOM_ID_MIN = 16
_SIZE = 5
_NUMBERS = 1 << 32
_ENDPOINT = "inproc://first-routing-id"


class RoutingIds:
    """Knows the ids that one ROUTER has given to its connections."""

    def __init__(self, router: zmq.Socket[bytes], zap: ZapHandler) -> None:
        """
        Args:
            router: not bound to a port yet.
            zap: knows how many connections were let in, and the ROUTER gives no more ids than that.
        """
        self._zap = zap
        self._admitted_before = zap.admitted
        self._number_before = _number(_next_id(router))

    def was_issued(self, routing_id: bytes) -> bool:
        """Whether the ROUTER gave this id to a connection, be it there or gone."""
        if len(routing_id) != _SIZE or routing_id[0] != 0:
            return False
        count = (_number(routing_id) - self._number_before) % _NUMBERS
        return 0 < count <= self._zap.admitted - self._admitted_before


def randomize() -> None:
    """Has the numbers of all ROUTERs that are made from now on start at random."""
    c_library().srand(ctypes.c_uint(SystemRandom().getrandbits(32)))


def _next_id(router: zmq.Socket[bytes]) -> bytes:
    """The id that a connection from within the process gets."""
    router.bind(_ENDPOINT)
    with router.context.socket(zmq.DEALER) as probe:
        probe.set(zmq.LINGER, 0)
        probe.connect(_ENDPOINT)
        probe.send(b"")
        routing_id, _ = router.recv_multipart()
    router.unbind(_ENDPOINT)
    return routing_id


def _number(routing_id: bytes) -> int:
    return int.from_bytes(routing_id[1:], "big")
