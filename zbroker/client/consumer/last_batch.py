"""Checks, after a lost connection, that the log still has the last batch that a consumer has read. Pure.

Leader epochs almost always show that a log has changed. They do not if an epoch is used again: by chance after a disk
image, or because a virtual machine was put back together with its memory.

The fingerprint is the batch's stamp. It needs no decoding, and compaction does not change it.
"""

from __future__ import annotations

from zbroker.client.network.network_client import NetworkClient
from zbroker.client.positions import Absence, Verdict, judge
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches
from zbroker.protocol.messages import FetchReply


class LastBatch:
    """The last batch that was read of one partition.

    Attributes:
        header: None if no batch was read since the position was set.
        is_replaced: a check has found another batch in its place, and the application is still to be told.
    """

    def __init__(self, network: NetworkClient) -> None:
        self.header: BatchHeader | None = None
        self.is_replaced = False
        self._network = network
        self._checked_disconnects = network.disconnects

    @property
    def is_in_doubt(self) -> bool:
        """Whether a pushed batch may belong to another history."""
        return self.is_replaced or self.needs_check

    @property
    def needs_check(self) -> bool:
        """Whether a connection was lost since the last check."""
        if self.header is None:
            self._checked_disconnects = self._network.disconnects
        return self._checked_disconnects != self._network.disconnects

    @property
    def offset(self) -> int:
        """The offset to fetch for a check."""
        assert self.header is not None
        return self.header.next_offset - 1

    def forget(self) -> None:
        """Drops the batch, because reading goes on elsewhere or the batch cannot be fetched."""
        self.header = None
        self.is_replaced = False

    def check(self, reply: FetchReply, chunk: Buffer) -> None:
        """Compares the batch with a fetch at `offset`. Raises `CorruptBatch` if the chunk is damaged."""
        found: BatchHeader | Absence = "empty" if reply.next_offset > self.offset else "unreadable"
        for _, header in iter_batches(chunk):
            if header.base_offset <= self.offset < header.next_offset:
                found = header
        self.is_replaced = judge(found, self._has_same_stamp, compacts=True) is Verdict.DIFFERENT
        self._checked_disconnects = self._network.disconnects

    def _has_same_stamp(self, other: BatchHeader) -> bool:
        assert self.header is not None
        return (other.append_time, other.run_time) == (self.header.append_time, self.header.run_time)
