"""Times the flushes of a node's logs, as the samples by which the controller finds a node with a slow disk.

Such a node loses its leaderships, so a disk that is merely busy, or a busy processor, must not look slow. Three rules
see to that:

- A sample is the quickest flush since the last sample, which has waited least for other requests.
- The clock advances only with the node's ticks, by `TICK_MS` at most, so a delay of the node itself adds little.
- A disk that has written much is not slow, however long its large flushes take. A sample is at most the time that the
  node has needed, on average, to write `FLUSH_BYTES`.
"""

from __future__ import annotations

from zbroker.core.log.journal.requests import WriteFrame
from zbroker.core.log.storage import StorageRequest
from zbroker.core.log.write_requests import Maintenance, Write

TICK_MS = 100
"""How much of the time between two ticks counts. The rest is a delay of the node itself."""
FLUSH_BYTES = 1 << 20
"""A flush counts for at most the time in which the node has written so many bytes."""


class FlushTimer:
    """The quickest flush since the last sample. The quickest has waited least for other requests."""

    def __init__(self) -> None:
        self._clock = 0
        self._began_at: dict[int, int] = {}
        self._quickest: int | None = None
        self._written_bytes = 0

    def on_tick(self, passed: int) -> None:
        """Advances the time by so many ms."""
        self._clock += min(passed, TICK_MS)

    def on_submit(self, request: StorageRequest) -> None:
        """Begins to time a request, if it is a flush."""
        if isinstance(request, Write):
            self._written_bytes += sum(map(len, request.buffers))
            is_flush = bool(request.flush)
        elif isinstance(request, Maintenance):
            is_flush = request.purpose == "flush"
        else:
            is_flush = isinstance(request, WriteFrame)
        if is_flush:
            self._began_at[id(request)] = self._clock

    def on_done(self, request: StorageRequest) -> None:
        """Notes the end of a request."""
        began_at = self._began_at.pop(id(request), None)
        if began_at is not None and (self._quickest is None or self._clock - began_at < self._quickest):
            self._quickest = self._clock - began_at

    def take_sample(self, passed: int) -> int | None:
        """Returns the ms of a flush in the `passed` ms since the last sample, or None if no flush has ended."""
        sample = self._quickest
        if sample is not None and self._written_bytes:
            sample = min(sample, passed * FLUSH_BYTES // self._written_bytes)
        self._quickest = None
        self._written_bytes = 0
        return sample
