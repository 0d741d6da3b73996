"""Lets a restarted view with `--each` check that its old rows are still right, and need no new run.

A view may have years of periods. After a restart, it should compute only the periods of the records behind its
committed offsets. But the offsets alone do not show that the earlier rows are right. A schema or zbroker's version may
have changed, and a log that has lost records gives their offsets to other records.

So the view note stores a digest of the basis, which is everything besides the records and the definition that the rows
depend on. The digest also covers the last record before each committed offset, which reveals offsets that were used
again. The note has the digest only while no period is due. A restarted worker computes the digest anew, and keeps the
old rows only if it is the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import duckdb

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.positions import digest_of as digest_of_record
from zbroker.data.archive.log_reader import LogReader
from zbroker.data.views.definition import digest_of
from zbroker.data.views.feed import Feed
from zbroker.data.views.progress import Offsets, offsets_of
from zbroker.formats.row_versions import VIEW_HEADER
from zbroker.protocol import messages
from zbroker.version import __version__

_BOTH = (False, True)


class Basis(NamedTuple):
    """What a view's rows depend on, apart from the records and the view's definition.

    Attributes:
        inputs: the topics that the view reads.
        context: whatever else would change rows.
        erasures: each input's last erasure.
    """

    inputs: Sequence[messages.Topic]
    context: object
    erasures: Sequence[str]


def find_basis(inputs: Sequence[Feed], split: Sequence[Feed], columns: Sequence[str]) -> Basis | None:
    """Returns the basis of rows that are computed from the present copies; None if a restart must compute all rows."""
    if not split or not all(feed.can_resume for feed in inputs):
        return None
    # Any change of an input that is not split may change any row.
    whole = [sorted(offsets_of([feed], at_start=at).items()) for feed in inputs if feed not in split for at in _BOTH]
    context = (__version__, duckdb.__version__, columns, [feed.identity for feed in inputs], whole)
    return Basis([feed.topic for feed in inputs], context, [feed.erasure for feed in inputs])


class Fingerprints:
    """Computes the digest of a basis. It caches the last record before each offset, until the offsets change."""

    def __init__(self, client: BatchClient) -> None:
        self._client = client
        self._known: dict[tuple[str, int, int], object] = {}

    def digest(self, basis: Basis, output: messages.Topic, offsets: Offsets) -> str:
        """Returns what the note stores for a basis, and for offsets in the inputs and in the view's own topic."""
        found = {}
        for topic in (*basis.inputs, output):
            for partition in topic.partitions:
                number = partition.partition
                place = (topic.topic_id, number, offsets.get((topic.name, topic.topic_id, number), 0))
                found[place] = self._known[place] if place in self._known else self._fetch(topic, *place[1:])
        self._known = found
        return digest_of((basis.context, basis.erasures, list(found.items())))

    def forget(self) -> None:
        """Has all records fetched again, since a log may have lost some."""
        self._known = {}

    def _fetch(self, topic: messages.Topic, partition: int, offset: int) -> object:
        history = PartitionHistory(self._client, topic, partition)
        last = next(history.records_before(offset), None)
        return offset <= history.end, last and (last.offset, last.timestamp, last.arrival, digest_of_record(last))


def find_later_rows(client: BatchClient, output: messages.Topic, offsets: range, layout: str) -> set[int] | None:
    """Returns the times of the rows that were written to some offsets; None if any of them is not known.

    A worker that was killed has written rows behind its last commit, perhaps from records that the input has lost.
    """
    damaged: list[range] = []
    reader = LogReader(client, output, 0, offsets.start, damaged.append)
    times: set[int] = set()
    for records in reader.pieces(offsets.stop):
        if any(dict(record.headers).get(VIEW_HEADER) != layout.encode() for record in records):
            return None
        times.update(record.timestamp for record in records)
    is_whole = not damaged and reader.offset >= offsets.stop and reader.tombstones_removed_below <= offsets.start
    return times if is_whole else None
