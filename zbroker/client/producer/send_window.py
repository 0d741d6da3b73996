"""Decides how many bytes a producer may have in flight to a node: as many as the node acknowledges in a second.

More would only wait in a queue, where they delay other records, take the node's memory, and are sent again after a
change of leader. A small batch, and the only batch in flight of its partition, are sent regardless.
"""

from __future__ import annotations

from math import exp

WINDOW_SECONDS = 1.0
WINDOW_MIN = 1 << 20
"""Bytes. Two batches of the default size: the node replicates a batch while the next batch is on its way."""
SMALL_BATCH_MAX = 16 << 10


class SendWindow:
    """The bytes that one node has acknowledged lately.

    >>> window = SendWindow()
    >>> window.on_acknowledged(5_000_000, now=10.0)
    >>> window.size(now=10.0), window.size(now=20.0)
    (5000000, 1048576)
    """

    def __init__(self) -> None:
        self._bytes = 0.0
        self._counted_at = 0.0

    def size(self, now: float) -> int:
        """Returns the bytes in flight from which on large batches wait."""
        return max(WINDOW_MIN, int(self._recent_bytes(now)))

    def on_acknowledged(self, size: int, now: float) -> None:
        """Counts an acknowledged batch."""
        self._bytes = self._recent_bytes(now) + size
        self._counted_at = now

    def _recent_bytes(self, now: float) -> float:
        return self._bytes * exp((self._counted_at - now) / WINDOW_SECONDS)
