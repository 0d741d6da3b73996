"""Warns if a table with `--upsert` may keep the rows of keys that its topic no longer has."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from time import monotonic

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.sql.positions import POSITIONS, Positions
from zbroker.errors import ZBrokerError

CHECK_INTERVAL_S = 60.0
WARNING_S = 3600.0


class StaleRows:
    """Compares a table's positions with its topics."""

    def __init__(self, job: BridgeRun, admin: BatchClient, positions: Positions) -> None:
        self._job = job
        self._admin = admin
        self._positions = positions
        self._checked_at: dict[tuple[str, int], float] = {}
        self._removed_below: dict[tuple[str, int], int] = {}
        """By topic id and partition. Tombstones that were gone before the first row was written leave no rows."""

    def check_starts(self, partitions: Sequence[TopicPartition]) -> None:
        """Checks what has happened while no bridge was reading these partitions."""
        for tp in partitions:
            self._checked_at.pop(tp, None)
            if self._positions.is_recreated(tp):
                is_restored = self._positions.topics[tp.topic].restored_from
                self._warn(tp, f"topic {tp.topic!r} was {'restored from a backup' if is_restored else 'created again'}")
            elif (offset := self._positions.next_offset(tp)) is not None:
                self._check_tombstones(tp, offset)

    def check_progress(self, records: Sequence[Record]) -> None:
        """Checks the records' partitions at intervals, since a running bridge can fall behind too."""
        firsts = {(record.topic, record.partition): record.offset for record in reversed(records)}
        for place, offset in firsts.items():
            if monotonic() >= self._checked_at.get(place, -inf) + CHECK_INTERVAL_S:
                self._check_tombstones(TopicPartition(*place), offset)
                self._checked_at[place] = monotonic()

    def _check_tombstones(self, tp: TopicPartition, fetch_offset: int) -> None:
        topic = self._positions.topics[tp.topic]
        if "compact" not in str(topic.settings["cleanup"]):
            return
        with suppress(ZBrokerError):  # the bridge's consumer reports a partition that cannot be read
            removed_below = self._admin.read(topic, tp.partition, fetch_offset, size=1).tombstones
            known = self._removed_below.get((topic.topic_id, tp.partition), 0)
            self._removed_below[topic.topic_id, tp.partition] = max(known, removed_below)
            position = self._positions.next_offset(tp)
            if position and removed_below > max(position, known):
                self._warn(tp, f"the bridge is further behind in {tp.topic}/{tp.partition} than `tombstone_grace`")

    def _warn(self, tp: TopicPartition, cause: str) -> None:
        warning = (
            f"{cause}, so table {self._job.settings.table!r} may keep rows of deleted keys; to refill it, stop the "
            f"bridge, drop the table and delete its rows in {POSITIONS.name}"
        )
        self._job.warn_seldom(f"stale rows of {tp.topic}", warning, WARNING_S)
