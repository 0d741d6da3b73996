"""Recognizes the clients of zbroker's first release (commit 8316e9e), and refuses them with an error that says why.

They claim today's protocol version, but have other field names and another batch header. If they were served, they
would misread the replies. Their first request gives them away, by an operation or a field that only they use. The
connection is then remembered, so that its later requests are refused too.
"""

from __future__ import annotations

import msgspec

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.protocol.frames import HEAD_MAX, Frame

CONNECTIONS_MAX = 1000
"""How many such connections are remembered: a ROUTER does not say which have ended."""


class _Head(msgspec.Struct):
    op: str = ""
    client: str | None = None


_decode_head = msgspec.msgpack.Decoder(_Head).decode


class FirstReleaseClients:
    """The connections of the first release's clients."""

    def __init__(self) -> None:
        self._connections: dict[bytes, None] = {}

    def refuse(self, client: bytes, head: Frame) -> None:
        """Raises `UnsupportedVersion` if this request or an earlier one has shown such a client."""
        if client not in self._connections and not _is_of_first_release(head):
            return
        self._connections[client] = None
        if len(self._connections) > CONNECTIONS_MAX:
            del self._connections[next(iter(self._connections))]
        raise UnsupportedVersion(
            "this client is of zbroker's first release, which the node does not serve; install the node's version "
            "for the program (docs/reference/before-0.25.md)"
        )


def _is_of_first_release(head: Frame) -> bool:
    try:
        found = _decode_head(head) if len(head) <= HEAD_MAX else _Head()
    except DECODE_ERRORS:
        return False
    return found.op in ("init_producer", "offsets") or (found.op == "hello" and found.client is not None)
