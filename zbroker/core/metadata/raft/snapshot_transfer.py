"""Sends a snapshot from the leader to a node whose log ends before the leader's log begins.

The leader sends one part at a time, and repeats it if no answer comes. A transfer belongs to one leader epoch; a new
leader begins a new transfer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import InstallSnapshot, InstallSnapshotReply

PART_BYTES = 256 << 10
RESEND_MS = 300
"""A part without an answer is sent again after so long."""
MAX_SNAPSHOT_BYTES = 1 << 30
"""The largest snapshot, in bytes."""

SendPart = Callable[[str, InstallSnapshot, Sequence[Buffer]], None]


class SnapshotTransfer(msgspec.Struct):
    """The transfer to one node: the node's start, the snapshot, the position in it, the time of the last message."""

    incarnation: int
    session: int
    offset: int
    data: bytes
    position: int = 0
    sent_at: int = 0


class SnapshotSender:
    """The leader's side of all transfers."""

    def __init__(self, epoch: int, send: SendPart, make_snapshot: Callable[[], tuple[int, bytes]]) -> None:
        """
        Args:
            make_snapshot: returns the offset and the bytes of a new snapshot.
        """
        self._epoch = epoch
        self._send = send
        self._make_snapshot = make_snapshot
        self._transfers: dict[str, SnapshotTransfer] = {}
        self._started_at: dict[str, int] = {}
        self._sessions = 0

    def send_where_needed(self, followers: Mapping[str, FollowerProgress], now: int) -> None:
        """Begins transfers to followers that need a snapshot, repeats unanswered parts, and ends old transfers."""
        for node in [node for node in self._transfers if node not in followers]:
            del self._transfers[node]
        for node, follower in followers.items():
            transfer = self._transfers.get(node)
            if transfer is not None and transfer.incarnation != follower.incarnation:
                del self._transfers[node]
                transfer = None
            if follower.state == "streaming":
                self._transfers.pop(node, None)
            if not follower.needs_snapshot:
                continue
            if transfer is None:
                if now - self._started_at.get(node, -RESEND_MS) >= RESEND_MS:
                    self._start(node, follower.incarnation, now)
            elif now - transfer.sent_at >= RESEND_MS:
                self._send_part(node, transfer, now)

    def _start(self, node: str, incarnation: int, now: int) -> None:
        self._sessions += 1
        self._started_at[node] = now
        offset, data = self._make_snapshot()
        transfer = SnapshotTransfer(incarnation, self._sessions, offset, data)
        self._transfers[node] = transfer
        self._send_part(node, transfer, now)

    def _send_part(self, node: str, transfer: SnapshotTransfer, now: int) -> None:
        transfer.sent_at = now
        begin = transfer.position
        part = InstallSnapshot(
            epoch=self._epoch, session=transfer.session, offset=transfer.offset, position=begin,
            total=len(transfer.data),
        )  # fmt: skip
        data = memoryview(transfer.data)[begin : begin + PART_BYTES]
        self._send(node, part, [data] if data else [])

    def on_reply(self, node: str, answer: InstallSnapshotReply, now: int) -> int | None:
        """A node has answered a part.

        Returns:
            The offset at which the node's log continues, once the node has installed the snapshot; None before.
        """
        transfer = self._transfers.get(node)
        if transfer is None or (answer.epoch, answer.session) != (self._epoch, transfer.session):
            return None
        if answer.installed:
            del self._transfers[node]
            return transfer.offset
        before = transfer.position
        transfer.position = min(answer.position, len(transfer.data))
        if before != transfer.position < len(transfer.data):
            self._send_part(node, transfer, now)
        return None


class SnapshotReceiver:
    """The receiving side of a transfer.

    Attributes:
        is_complete: whether all parts have arrived.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self._transfer: tuple[str, int, int] = ("", -1, -1)
        self._data = bytearray()

    @property
    def position(self) -> int:
        """How many bytes have arrived."""
        return len(self._data)

    def data(self) -> bytes:
        """The bytes that have arrived."""
        return bytes(self._data)

    def clear(self) -> None:
        """Drops everything that has arrived."""
        self._data = bytearray()
        self.is_complete = False

    def add_part(self, sender: str, part: InstallSnapshot, frame: Buffer) -> bool:
        """Adds a part. Returns False if it belongs to a transfer that is over."""
        transfer = (sender, part.epoch, part.session)
        if transfer != self._transfer:
            if self._transfer[:2] == transfer[:2] and part.session < self._transfer[2]:
                return False
            self._transfer = transfer
            self.clear()
        if not 0 <= part.total <= MAX_SNAPSHOT_BYTES:
            return False
        if part.position == len(self._data) and len(self._data) + len(frame) <= part.total:
            self._data += frame
        self.is_complete = len(self._data) == part.total
        return True
