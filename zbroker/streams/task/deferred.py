"""Collects a task's transactions that no result waits for, so that several of them share one commit.

A transaction is a unit of computed work: state changes, outputs, and the progress behind them. A deferred transaction
is only in memory, and its outputs are not sent. Later transactions see its changes through a `PendingStore`.

A commit costs a flush and a whole `Progress`, however little it holds. So a task collects transactions for up to the
app's `commit_interval`, and commits them as one. A crash loses only work that nobody has seen.

================================================ ==================================================================
a transaction with                               is committed
================================================ ==================================================================
results, late or failed records                  at once
only changes of state and positions              within the interval
records for a window in the next stage           within the interval, and at once when a window can close
other records for the next stage                 at once
================================================ ==================================================================

For example, a task counts one record a second in windows of a minute. With an interval of 5 seconds, it commits about
every fifth record. The transaction that closes a window has a result, and is committed at once with all before it.

Deferred transactions are committed in their order, and before any later transaction. Together they always fit into one
commit (`has_room`).
"""

from __future__ import annotations

from typing import Any

import msgspec

from zbroker.protocol.batch import encode_batch, read_header
from zbroker.protocol.chunks import Batch
from zbroker.streams.events import NO_TIME
from zbroker.streams.state_store import Changes, LocalStore
from zbroker.streams.task.outbox import Outputs
from zbroker.streams.task.pending_store import PendingStore
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.watermarks import Marker
from zbroker.streams.topology import SINK, Stage
from zbroker.streams.windows import SessionWindows, Windows

DEFERRED_BYTES_MAX = 512 << 10
"""The most bytes that are deferred. More than this is worth a commit of its own."""
KEY_BYTES = 128
"""What a changed key counts as, beside its bytes. It limits the keys that a scan of the store has to sort."""
SESSION_DELAY_SHARE = 10
"""Records for a session window in the next stage wait for at most the session's gap divided by this.

The sending task cannot know when a session closes, so it may delay the session's result by that much.
"""

_MARKER_START = msgspec.msgpack.encode(Marker(0, 0))[:2]
"""The length of a marker's array, and its tag."""


class Deferred:
    """The deferred transactions of one task.

    Attributes:
        progress: the encoded `Progress` behind the last of them; empty if there is none.
    """

    def __init__(self, stage: Stage) -> None:
        self.progress = b""
        self._limit = 0
        self._changes: Changes = {}
        self._outputs: Outputs = {}
        self._size = 0
        self._repartition = f"{stage.output}/" if stage.repartitions else None
        self._windows = _receiving_windows(stage)
        self._closes_at = NO_TIME
        """The watermark at which the next stage may close a window.

        A task that has no time yet cannot tell, so the markers by which it says that it is idle are never deferred.
        """

    def open(self, below: LocalStore, limit: int) -> LocalStore:
        """Returns a store with the deferred changes on top of another. `limit` is the most bytes of a commit."""
        self._limit = min(limit, DEFERRED_BYTES_MAX)
        self._store = PendingStore(below)
        return self._store

    @property
    def has_outputs(self) -> bool:
        """Whether records or markers wait here."""
        return bool(self._outputs)

    def has_room(self, changes: Changes, outputs: Outputs) -> bool:
        """Returns whether a transaction can be added."""
        return len(changes) * KEY_BYTES <= self._limit and self._size + self._growth(changes, outputs) <= self._limit

    def _growth(self, changes: Changes, outputs: Outputs) -> int:
        size = sum(len(batch) for batches in outputs.values() for batch in batches)
        for key, value in changes.items():
            size += len(value or b"")
            if key in self._changes:
                size -= len(self._changes[key] or b"")
            else:
                size += KEY_BYTES + len(key)
        return size

    def add(self, changes: Changes, outputs: Outputs, progress: Progress) -> None:
        """Adds a transaction for which there is room."""
        self._size += self._growth(changes, outputs)
        self._changes |= changes
        self._store.write(self._changes)
        for name, batches in outputs.items():
            self._outputs.setdefault(name, []).extend(batches)
        self.progress = msgspec.msgpack.encode(progress)

    def is_awaited(self, watermark: int) -> bool:
        """Returns whether a result waits for the commit. `watermark` is that of the task's output."""
        if not self._outputs:
            return False
        if self._windows is None or watermark >= self._closes_at:
            return True
        return not all(map(self._is_repartition, self._outputs))

    def _is_repartition(self, partition: str) -> bool:
        return self._repartition is not None and partition.startswith(self._repartition)

    def take(self, announced: int) -> tuple[Changes, Outputs]:
        """Returns all transactions as one, and forgets them.

        Args:
            announced: the watermark that all tasks of the next stage know after this commit.
        """
        changes = self._changes
        outputs = {
            name: [_joined(batches)] if len(batches) > 1 and self._is_repartition(name) else batches
            for name, batches in self._outputs.items()
        }
        self._changes = {}
        self._outputs = {}
        self._size = 0
        self.progress = b""
        self._store.clear()
        if self._windows is not None and announced > NO_TIME:
            self._closes_at = _next_closing(self._windows, announced)
        return changes, outputs


def _receiving_windows(stage: Stage) -> Windows | None:
    """Returns the windows in which a stage's records end, if the next stage has no result before a window closes."""
    for receiver in stage.pipeline.stages:
        for index in [planned.target for planned in receiver.inputs if planned.sender is stage]:
            while index != SINK and not receiver.steps[index].step.keeps_records:
                index = receiver.steps[index].target
            return None if index == SINK else receiver.steps[index].step.final_windows
    return None


def _next_closing(windows: Windows, watermark: int) -> int:
    """Returns the watermark at which the next of some windows may close, after a watermark."""
    if isinstance(windows, SessionWindows):
        return watermark + windows.gap // SESSION_DELAY_SHARE
    return windows.pane(watermark - windows.grace).end + windows.grace


def _joined(batches: list[bytearray]) -> bytearray:
    """Returns several batches for a repartition topic as one batch.

    Each batch ends with a serial number, and may end with a marker. Only those of the last batch are kept.
    """
    rows: list[Any] = []
    for batch in batches:
        if rows and rows[-1].value.startswith(_MARKER_START):
            rows.pop()
        elif rows:
            rows[-1].headers = ()
        header = read_header(batch)
        for row in Batch(batch, 0, header).records(0)[1]:
            row.timestamp_delta += header.base_timestamp
            rows.append(row)
    base = rows[0].timestamp_delta
    latest = max(row.timestamp_delta for row in rows)
    for row in rows:
        row.timestamp_delta -= base
    return encode_batch(rows, base_timestamp=base, max_timestamp=latest, with_crc=False)
