"""Joins the replication messages of many partitions into one message for each node.

With a topic for each device, every record would cost a message to each follower, and a reply. Within `with bundler:`,
small appends and their replies are held, and sent together at the end of the block. The appends on one lane keep their
order, and so do the replies. A single held message is sent as it is, without a `Bundle` around it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from zbroker.core.replication.leader import JOINED_MAX
from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import BUNDLE_MAX, AppendEntries, AppendEntriesReply, Bundle, BundleReply, Peer


class SendToPeer(Protocol):
    """`PeerConnections.send`."""

    def __call__(self, node: str, message: Peer, batches: Sequence[Buffer] = (), is_bulk: bool = False, /) -> None: ...


class _HeldAppends(msgspec.Struct):
    """The appends for one lane: their heads, the bytes of each, all their batches, and the bytes of all."""

    appends: list[AppendEntries] = []
    sizes: list[int] = []
    batches: list[Buffer] = []
    size: int = 0


class Bundler:
    """Sends the appends and replies of a node's data partitions. Blocks may be nested; the outermost block sends."""

    def __init__(self, send: SendToPeer) -> None:
        self._send = send
        self._depth = 0
        self._appends: dict[tuple[str, bool], _HeldAppends] = {}
        self._replies: dict[str, list[AppendEntriesReply]] = {}

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._depth -= 1
        if self._depth:
            return
        if error_type is not None:  # the node ends, and its peers cope with lost messages
            self._appends.clear()
            self._replies.clear()
        for node, is_bulk in list(self._appends):
            self._send_appends(node, is_bulk)
        for node in list(self._replies):
            self._send_replies(node)

    def send_append(self, node: str, message: AppendEntries, batches: Sequence[Buffer], is_bulk: bool = False) -> None:
        """Sends an append to a follower, or holds it."""
        if not self._depth:
            self._send(node, message, batches, is_bulk)
            return
        size = sum(map(len, batches))
        held = self._appends.get((node, is_bulk))
        if held is not None and (held.size + size > JOINED_MAX or len(held.appends) == BUNDLE_MAX):
            self._send_appends(node, is_bulk)
            held = None
        if size > JOINED_MAX:
            self._send(node, message, batches, is_bulk)
            return
        if held is None:
            held = self._appends[node, is_bulk] = _HeldAppends()
        held.appends.append(message)
        held.sizes.append(size)
        held.batches += batches
        held.size += size

    def send_reply(self, node: str, reply: AppendEntriesReply) -> None:
        """Sends a reply to a leader, or holds it."""
        if not self._depth:
            self._send(node, reply)
            return
        held = self._replies.setdefault(node, [])
        held.append(reply)
        if len(held) == BUNDLE_MAX:
            self._send_replies(node)

    def _send_appends(self, node: str, is_bulk: bool) -> None:
        held = self._appends.pop((node, is_bulk))
        if len(held.appends) == 1:
            self._send(node, held.appends[0], held.batches, is_bulk)
        else:
            self._send(node, Bundle(appends=held.appends, sizes=held.sizes), [b"".join(held.batches)], is_bulk)

    def _send_replies(self, node: str) -> None:
        replies = self._replies.pop(node)
        self._send(node, replies[0] if len(replies) == 1 else BundleReply(replies=replies))
