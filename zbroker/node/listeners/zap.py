"""Decides who may connect to a node. libzmq asks this ZAP handler about each new connection (ZeroMQ's RFC 27).

In the table, 300 is ZAP's status for a temporary refusal, and 400 for a final one.

========================== ======================================= ==================================================
the connection's key       on a port for clients                   on a port for nodes
========================== ======================================= ==================================================
none, in an open cluster   let in                                  let in
the cluster's              let in                                  let in
a user's                   let in, once the node serves            300: the peer tries again
unknown                    400, unless it becomes known meanwhile  300
========================== ======================================= ==================================================

libzmq is asked to consult the handler without keys too, because only then does it refuse ZMTP 1.0 and 2.0. Otherwise it
reads an HTTP request as frames, and a web page could post a command to a port on loopback.

The handler has no thread: the reactor polls `socket`. That is a ROUTER, so that one answer need not wait for another.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import NamedTuple, Protocol

import zmq
from zmq.utils import z85

from zbroker.shared.security.keys import KeyFile

ENDPOINT = "inproc://zeromq.zap.01"
"""Where libzmq looks for the handler of a context."""
VERSION = b"1.0"
REQUESTS, PUSHES, PEERS = b"requests", b"pushes", b"peers"
"""The ZAP domains."""
KEY_SIZE = 40
"""A message's `User-Id` is so many characters of its sender's public key, if any, then its connection's number."""
HANDSHAKE_MS = 3000
"""How long a handshake may take before its connection is dropped."""
UNKNOWN_MS = 300
"""How long an unknown key waits for its refusal. Another node may just have added its user."""
WAITING_MAX = 10_000
BARRED_MS = 60_000


class Users(Protocol):
    """What the handler needs of the broker."""

    def knows(self, key: str) -> bool:
        """Whether a user has a public key."""

    def on_refused(self, address: str, key: str, now: int) -> None:
        """A connection was refused."""


class _Question(NamedTuple):
    session: bytes
    request_id: bytes
    domain: bytes
    address: str
    key: str


class ZapHandler:
    """Answers libzmq's questions about the connections to one context's sockets.

    It must be there before the first socket is bound: libzmq lets a connection without an answer wait, but one that
    finds no handler at all is refused.

    Attributes:
        socket: readable when connections wait for an answer.
        admitted: how many connections were let in so far.
        recent: the same by domain and address, since its reader last cleared it.
        users: None until the node knows the present users.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], key: KeyFile | None = None) -> None:
        self.admitted = 0
        self.recent: defaultdict[bytes, Counter[str]] = defaultdict(Counter)
        self.users: Users | None = None
        self._key = key
        self._waiting: deque[tuple[int, _Question]] = deque(maxlen=WAITING_MAX)
        self._now = 0
        self._barred_until: dict[str, int] = {}
        self.socket = context.socket(zmq.ROUTER)
        self.socket.set(zmq.LINGER, 0)
        self.socket.bind(ENDPOINT)

    def answer_requests(self, limit: int) -> int:
        """Takes up to `limit` of the connections that wait, and returns how many."""
        for count in range(limit):
            try:
                session, _, _, request_id, domain, address, _, mechanism, *keys = self.socket.recv_multipart(
                    zmq.NOBLOCK
                )
            except zmq.Again:
                return count
            key = z85.encode(keys[0]).decode() if mechanism == b"CURVE" else ""
            question = _Question(session, request_id, domain, address.decode().removeprefix("::ffff:"), key)
            if not self._admit(question):
                self._waiting.append((self._now, question))
        return limit

    def on_tick(self, now: int) -> bool:
        """Decides on the connections with unknown keys. Returns whether there were any."""
        self._now, waiting = now, list(self._waiting)
        self._waiting.clear()
        for since, question in waiting:
            if self._admit(question):
                continue
            if self.users is not None and now >= since + UNKNOWN_MS:
                if question.domain != PUSHES or not self.knows(question.key):
                    self.users.on_refused(question.address, question.key, now)
                self._answer(question, b"300" if question.domain == PEERS or self.knows(question.key) else b"400", b"")
            elif now < since + HANDSHAKE_MS:
                self._waiting.append((since, question))
        return bool(waiting)

    def knows(self, key: str) -> bool:
        """Whether a user has a public key."""
        return self.users is not None and self.users.knows(key)

    def bar_from_pushes(self, key: str, duration_ms: int = BARRED_MS) -> None:
        """Keeps a user's key off the port for pushes for a while. Its consumers still fetch."""
        self._barred_until = {barred: until for barred, until in self._barred_until.items() if until > self._now}
        self._barred_until[key] = max(self._barred_until.get(key, 0), self._now + duration_ms)

    def _admit(self, question: _Question) -> bool:
        is_barred = question.domain == PUSHES and self._now < self._barred_until.get(question.key, 0)
        is_user = question.domain != PEERS and not is_barred and self.knows(question.key)
        if self._key is not None and not is_user and question.key not in self._key.cluster:
            return False
        self.admitted += 1
        self.recent[question.domain][question.address] += 1
        self._answer(question, b"200", f"{question.key}{self.admitted}".encode())
        return True

    def _answer(self, question: _Question, status: bytes, user: bytes) -> None:
        """If the connection has ended meanwhile, libzmq drops the answer."""
        frames = question.session, b"", VERSION, question.request_id, status, b"", user, b""
        self.socket.send_multipart(frames, zmq.NOBLOCK)


def require_zap(socket: zmq.Socket[bytes], domain: bytes) -> None:
    """Has libzmq ask the handler about each connection to a socket. To be called before the socket is bound."""
    socket.set(zmq.ZAP_DOMAIN, domain)
    # Else libzmq lets everybody in where there is no handler.
    socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)
