"""Cleans the Parquet files that the node's services keep for SQL, also while none of these services runs.

Views and the SQL port cache topics' records in such files. Without this cleaner, records that were deleted, erased or
compacted away would stay on disk for as long as no such service runs. The files are only a cache, so they are also
removed when the disk gets full, before the node lacks room for records.

A thread lists the topics that have files. For each of them, the reactor looks at the metadata, asks the partitions'
leaders where their logs begin, and hands the removals back to the thread. No Parquet file is opened: its name says
which offsets and times it has.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zbroker.core.broker.broker import Broker
from zbroker.protocol.messages import Fetch, FetchReply, ListOffsets, ListOffsetsReply
from zbroker.shared import column_files
from zbroker.shared.column_files import TopicFolder

ROOM_INTERVAL_S = 2.0
INTERVAL_S = 60.0
"""How often the files are compared with the topics."""


class ColumnCleaner:
    """The node's loop calls `on_tick`.

    Args:
        state_folder: that of the node's services.
    """

    def __init__(self, state_folder: Path, broker: Broker) -> None:
        self._root = state_folder / column_files.FOLDER
        self._broker = broker
        self._interval_s = float(os.environ.get("_ZBROKER_COLUMNS_INTERVAL_S", INTERVAL_S))  # private, for tests
        self._found: queue.SimpleQueue[tuple[TopicFolder, set[int], int | None]] = queue.SimpleQueue()
        self._removals: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="columns", daemon=True).start()

    def on_tick(self, now: int) -> None:
        """Finds out what has become of a topic that has files."""
        if self._found.empty():
            return
        folder, partitions, snapshot_end = self._found.get()
        metadata = self._broker.metadata
        if self._broker.state != "serving" or folder.cluster_id != metadata.cluster_id:
            return
        topic = metadata.topics.get(folder.topic_id)
        if topic is None:
            self._removals.put(folder.remove)
            return
        self._removals.put(partial(folder.remove_unfit, compacts=topic.settings.compacts))
        self._removals.put(partial(folder.remove_erased, topic.erasures))
        for number, partition in enumerate(topic.partitions):
            if number in partitions and partition.leader is not None:
                on_ends = partial(self._on_ends, folder, number)
                request = ListOffsets(topic_id=topic.topic_id, partition=number)
                self._broker.ask_leader(partition.leader, request, False, on_ends, now)
                if snapshot_end is not None:
                    fetch = Fetch(topic_id=topic.topic_id, offset=snapshot_end, max_bytes=1)
                    self._broker.ask_leader(partition.leader, fetch, False, on_ends, now)

    def close(self) -> None:
        """Ends the thread after its present step."""
        self._removals.put(None)

    def _on_ends(self, folder: TopicFolder, partition: int, answer: object, _body: object, _now: int) -> None:
        if isinstance(answer, ListOffsetsReply) and answer.log_start_offset:
            self._removals.put(partial(folder.remove_before, partition, answer.log_start_offset))
        elif isinstance(answer, FetchReply):
            self._removals.put(partial(folder.remove_compacted, answer.compacted_below))

    def _run(self) -> None:
        look_at = 0.0
        while True:
            column_files.give_way(self._root, takes_from_readers=True)
            if time.monotonic() >= look_at and self._found.empty():
                look_at = time.monotonic() + self._interval_s
                column_files.remove_unused(self._root)
                for folder in column_files.topic_folders(self._root):
                    self._found.put((folder, {number for number, _ in folder.partitions()}, folder.snapshot_end()))
            try:
                remove = self._removals.get(timeout=min(ROOM_INTERVAL_S, self._interval_s))
            except queue.Empty:
                continue
            if remove is None:
                return
            remove()
