"""The cluster's run time: how long the cluster has been running. Retention measures the age of records by it.

A wall clock may be wrong, and would then delete records too early. So the controller counts the run time with its
monotonic clock, sends it to all nodes in its heartbeats, and sometimes writes it to the metadata log, where the next
controller continues. When a controller fails or the whole cluster stops, some run time is lost. Records then seem
younger than they are, but never older.

A batch's age is the present run time minus the run time that was stamped on it. To keep that difference from being too
large, a node has two estimates. `run_time`, from which the stamp is subtracted, may be too low: it is the last value
that was heard. `stamp_at`, for new batches, may be too high: it adds the time since then, by the monotonic clock.

========== ================================== ==========================================================================
role       on                                 effect
========== ================================== ==========================================================================
controller it is elected                      the run time continues from the highest value that the node knows
controller time has passed                    the run time grows by as much, but by `MAX_STEP_MS` at most: the time for
                                              which a process was suspended does not count
other node a heartbeat of the controller      the node takes over the controller's run time
other node no heartbeat                       records do not age; new batches get stamps from the monotonic clock
========== ================================== ==========================================================================
"""

from __future__ import annotations

MAX_STEP_MS = 60_000
"""The most ms that count between two readings of the controller's clock. It is read about every 100 ms."""
MAX_DELAY_MS = 5_000
"""A heartbeat may be so many ms on its way without making a batch's stamp too low."""
_NO_END = 1 << 62


class ClusterClock:
    """One node's estimate of the run time, in ms. See the module.

    Attributes:
        run_time: the cluster has been running for at least so long. Retention uses this value.
        offset: `stamp_at` adds so many ms to the node's monotonic clock. It is no offset of a log.
    """

    __slots__ = ("_counts_until", "offset", "run_time")

    def __init__(self) -> None:
        self.run_time = self.offset = 0
        self._counts_until = _NO_END
        """The monotonic time at which `stamp_at` stops growing, so that a suspended process adds little run time."""

    def stamp_at(self, now: int) -> int:
        """The run time to stamp a new batch with. It may be a little too high, but not too low.

        Args:
            now: monotonic, ms.
        """
        return (now if now < self._counts_until else self._counts_until) + self.offset

    def continue_from(self, run_time: int, now: int) -> None:
        """Continues from the highest known run time, because this node has read its log or is the new controller."""
        self.run_time = max(self.run_time, run_time)
        self.offset = self.run_time - now
        self._counts_until = now + MAX_STEP_MS

    def advance(self, now: int) -> None:
        """Counts the time since the last call. Only the controller does this."""
        self.run_time = self.stamp_at(now)
        self.offset = self.run_time - now
        self._counts_until = now + MAX_STEP_MS

    def on_heartbeat(self, run_time: int, now: int) -> None:
        """Takes over the run time in a heartbeat of the controller.

        A heartbeat that was delayed suggests too low an `offset`, so the highest one stays. The run time 1000, heard at
        the monotonic time 100, gives 900. If 2000 is then heard late, at 1400, it suggests 600, and 900 stays. But a
        new controller may have lost run time, so `offset` stays at most `MAX_DELAY_MS` above what is suggested.
        """
        self.run_time = run_time
        self._counts_until = _NO_END
        least = run_time - now
        self.offset = min(max(self.offset, least), least + MAX_DELAY_MS)
