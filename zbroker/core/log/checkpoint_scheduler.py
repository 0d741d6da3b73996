"""Decides for all logs of a node together which get a checkpoint, and records how far the others are on disk.

A checkpoint writes about 100 KiB to the device, whatever it covers. A busy log saves its own (`checkpointer`). For the
other logs there is a round once a minute:

1. If a restart would scan more than `SCAN_BUDGET` in all, the logs with the most to scan get a checkpoint, provided
   that it is worth what it costs. These checkpoints are spread over half of the round, because on a slow card every
   record would wait behind them if they came at once.
2. Every log that has grown is flushed, and its end goes into the file `flushed-ends`. That file takes one flush for all
   logs, and lets recovery notice if a disk has lost records behind a log's checkpoint.

A log's first flushed record does not wait for a round: its end is saved soon.

Logs with `fsync: never` take no part. Never reads a clock or opens a file.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from zbroker.core.log.flushed_ends import FlushedEnd, SaveFlushedEnds, checkpoint_ids
from zbroker.core.log.log import Log
from zbroker.core.log.storage import Completion, Storage

ROUND_MS = 60_000
SCAN_BUDGET = 32 << 20
"""The `Checkpointer.scan_cost` of all logs together that needs no checkpoint: a quarter of a second at a start."""
FLUSH_WAIT_MS = 250
"""How long the flushes of a round are waited for before the ends of the logs that are done are saved."""


class CheckpointScheduler:
    """The rounds of one node. See the module.

    Args:
        incarnation: of the node. It makes the ids of checkpoints differ from the ids of earlier runs.
        interval: the time between two rounds, ms.
    """

    def __init__(self, storage: Storage, incarnation: int, interval: int = ROUND_MS) -> None:
        self._storage = storage
        self._interval = interval
        self._checkpoint_ids = checkpoint_ids(incarnation)
        self._logs: dict[Log, Callable[[], int] | None] = {}
        self._planned: deque[tuple[int, Log]] = deque()
        """The round's checkpoints that are still to be requested, each with its time."""
        self._new_folders: set[str] = set()
        """The logs that have flushed their first records since the last tick."""
        self._flushing: dict[Log, int] = {}
        """The logs whose ends are still to be saved, each with the offset up to which it has to be flushed first."""
        self._saving: list[Log] = []
        self._is_name_flushed = False
        self._was_unreadable = False
        """The last request has met a read error. The next one writes over the bad blocks."""
        self._next_round: int | None = None
        self._next_save = 0

    def add(self, log: Log, needed_below: Callable[[], int] | None = None) -> None:
        """Takes a log that is not opened yet.

        Args:
            needed_below: returns the offset from which on the log has only records whose loss does no harm. Their
                end is saved only together with other ends, which spares an idle node a write.
        """
        log.checkpointer.ids = self._checkpoint_ids
        log.checkpointer.record_end_soon = self._new_folders.add
        self._logs[log] = needed_below

    def remove(self, log: Log) -> None:
        """Forgets a log that is closed."""
        self._logs.pop(log, None)
        self._flushing.pop(log, None)

    def on_tick(self, now: int) -> None:
        """Begins a round if it is due, and saves the ends of the logs that are flushed.

        Args:
            now: monotonic, ms.
        """
        if self._next_round is None:
            self._next_round = now + self._interval
        if now >= self._next_round:
            self._next_round = now + self._interval
            logs = [log for log in self._logs if log.state == "open" and log.settings.fsync != "never"]
            self._plan_checkpoints(_worth_a_checkpoint(logs), now)
            self._request_flushes(logs, now)
        self._request_checkpoints(now)
        if self._new_folders:
            self._flushing |= {log: log.flushed_offset for log in self._logs if self._is_new(log)}
            self._new_folders.clear()
        if self._flushing and not self._saving and now >= self._next_save:
            self._next_save = now + FLUSH_WAIT_MS
            self._save_ends()

    def on_saved(self, completion: Completion) -> None:
        """Takes the result of `SaveFlushedEnds`. If that has failed, checkpoints record the ends instead."""
        logs = self._saving
        self._saving = []
        self._was_unreadable = completion.is_read_error
        if completion.error is None:
            self._is_name_flushed = True
            return
        for log in logs:
            log.request_checkpoint()

    def _is_new(self, log: Log) -> bool:
        return log.folder in self._new_folders and log not in self._flushing

    def _plan_checkpoints(self, logs: list[Log], now: int) -> None:
        span = self._interval // 2
        self._planned = deque((now + span * number // len(logs), log) for number, log in enumerate(logs))

    def _request_checkpoints(self, now: int) -> None:
        while self._planned and self._planned[0][0] <= now:
            _, log = self._planned.popleft()
            if log.state == "open" and log.checkpointer.is_worthwhile:
                log.request_checkpoint()

    def _request_flushes(self, logs: list[Log], now: int) -> None:
        grown = [log for log in logs if log.checkpointer.has_unrecorded(log.written_offset)]
        if not any(map(self._needs_entry, grown)):
            return
        for log in grown:
            self._flushing.setdefault(log, log.written_offset)
            if log.flushed_offset < log.written_offset:
                self._next_save = now + FLUSH_WAIT_MS
                log.checkpointer.is_flush_due = True
                log.proceed()

    def _needs_entry(self, log: Log) -> bool:
        needed_below = self._logs[log]
        return needed_below is None or log.checkpointer.has_unrecorded(needed_below())

    def _save_ends(self) -> None:
        ends = []
        for log, offset in list(self._flushing.items()):
            if log.state == "open" and (log.is_truncating or log.flushed_offset < min(offset, log.written_offset)):
                continue
            del self._flushing[log]
            checkpointer = log.checkpointer
            if log.state != "open" or not checkpointer.has_unrecorded(log.flushed_offset):
                continue
            if checkpointer.needs_checkpoint:
                log.request_checkpoint()
                continue
            checkpointer.on_end_recorded(log.flushed_offset)
            ends.append(FlushedEnd(log.folder, checkpointer.checkpoint_id, log.flushed_offset))
            self._saving.append(log)
        if ends:
            flush_folder = not self._is_name_flushed
            request = SaveFlushedEnds(owner="", lane="flush", ends=ends, flush_folder=flush_folder)
            request.accepts_bad_blocks = self._was_unreadable
            self._storage.submit(request)


def _worth_a_checkpoint(logs: list[Log]) -> list[Log]:
    """Returns logs, the most useful first, after whose checkpoints a restart would scan no more than the budget."""
    excess = sum(log.checkpointer.scan_cost for log in logs) - SCAN_BUDGET
    worthwhile = [log for log in logs if log.checkpointer.is_worthwhile]
    chosen = []
    for log in sorted(worthwhile, key=lambda log: log.checkpointer.scan_cost, reverse=True):
        if excess <= 0:
            break
        excess -= log.checkpointer.scan_cost
        chosen.append(log)
    return chosen
